#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "gpu/fakes/fake_device.hpp"
#include "tutti/session.hpp"
#include "unit/core/conformance/cases.hpp"

namespace tutti::guarantees {

/// Elements of a short and of a long call. The long one needs several chunks, segments and messages on every
/// path, and is a multiple of nothing.
inline constexpr std::size_t short_count = 5;
inline constexpr std::size_t long_count = 70'001;

/// One way in which data gets from rank to rank: a column of the table of guarantees.
struct Path {
  enum class Gpu : std::uint8_t { none, nccl, messages };

  std::string_view name;
  std::string_view backend;  ///< the one that an allreduce must select
  Rank ranks = 3;
  std::size_t count = long_count;
  std::string_view launcher = "tcp";  ///< "tcp" for the variables of torchrun, "openmpi" or "mpich"
  std::string_view variable = {};     ///< a setting of the environment, as NAME=VALUE
  bool is_from_mpi = false;           ///< whether from_mpi() creates the communicator; needs Open MPI
  bool symmetric = false;
  std::string_view shape = {};  ///< see Shape; empty: the real distribution, so one node
  Rank ranks_per_cache = 0;     ///< 0: the real caches
  Gpu gpu = Gpu::none;
  std::string_view algorithm = {};
  /// The C API only calls the C++ API, so it has its cells on one path of each kind.
  bool with_c_api = false;
};

std::span<const Path> paths();

/// The session of one rank on a path.
class Job {
 public:
  /// Collective. Throws if calls would not take the path.
  explicit Job(const Path& path);

  const Path& path() const { return path_; }

  Communicator& world() { return world_ ? *world_ : session_.world(); }

  /// Memory of the simulated GPU, used with a stream or without. Null if the path has no GPU.
  conformance::BufferMemory* gpu_memory(bool streamed) const { return gpu_memories_[streamed ? 1 : 0].get(); }

  /// Null if the path has no GPU.
  const std::shared_ptr<fakes::FakeDevice>& device() const { return device_; }

 private:
  void rebuild_world();

  const Path& path_;
  Session session_;
  std::shared_ptr<fakes::FakeDevice> device_;
  std::unique_ptr<conformance::BufferMemory> gpu_memories_[2];
  std::optional<Communicator> world_;  ///< replaces that of the session, on some paths
};

}  // namespace tutti::guarantees
