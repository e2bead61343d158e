#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "base/cores.hpp"
#include "base/log.hpp"
#include "base/options.hpp"
#include "base/wait.hpp"
#include "collectives/buffer_pool.hpp"
#include "collectives/devices.hpp"
#include "collectives/progress_engine.hpp"
#include "collectives/thresholds.hpp"
#include "collectives/tuning_profile.hpp"
#include "collectives/workspace_pool.hpp"
#include "schedule/cost.hpp"
#include "tutti/network.hpp"

namespace tutti::collectives {

class CommunicatorState;

/// The cost of messages between nodes if nothing was measured. It assumes a network of 10 Gbit/s with TCP.
inline constexpr schedule::LinkCost default_remote_link{
    .latency_s = 25e-6, .seconds_per_byte = 8e-10, .reduce_seconds_per_byte = 5e-11};

/// Lists the communicators that the program has created and not yet destroyed. Internal ones, such as those
/// of the hierarchical backend, are not listed: they end together with the communicator that they belong to.
/// Thread-safe.
class OpenCommunicators {
 public:
  void add(CommunicatorState& state);
  void remove(CommunicatorState& state);
  /// Ends all of them; see CommunicatorState::end().
  void end_all();

 private:
  std::mutex mutex_;
  std::vector<CommunicatorState*> open_;
};

/// Objects and settings that all communicators of a session share.
struct Runtime {
  /// Keeps the job alive if no Session does. It is the first field, and so is destroyed last.
  std::shared_ptr<const void> job = {};
  base::CoreOptions options;
  std::shared_ptr<ProgressEngine> progress;
  /// The only thread that may call tutti, if MPI was initialized for one thread. By default every thread may.
  std::thread::id only_thread = {};
  base::Log log{base::Level::warning, "tutti"};
  /// Called when the program starts a collective without waiting for it. Empty unless there is a warning.
  std::function<void()> on_async_call = {};
  std::shared_ptr<const TuningProfile> profile = {};  ///< null if there is no tuning profile
  /// The cost of messages between the nodes of a site, and between sites, as measured when the session
  /// started. Empty if there are no such messages, or if the cost is known from TUTTI_TUNING_FILE or an
  /// emulated link.
  std::optional<schedule::LinkCost> node_link = {};
  std::optional<schedule::LinkCost> site_link = {};
  NetworkInfo network = {};                         ///< of the communicator of all ranks
  bool uses_mpi = false;                            ///< whether any of its messages go by MPI
  bool uses_tcp = false;                            ///< whether any go by tutti's own TCP connections
  bool is_encrypted = false;                        ///< whether its messages between nodes use TLS
  bool is_generation = false;                       ///< whether its ranks are the members of an elastic run
  unsigned processors = base::usable_processors();  ///< number that the ranks of this node may use together
  std::int32_t cache = -1;                          ///< see base::shared_cache()
  SizeThresholds thresholds = SizeThresholds::for_this_processor();
  std::shared_ptr<Devices> devices = {};           ///< null if there is no GPU
  std::string no_devices = "none was looked for";  ///< why there is none, for error messages
  /// If set, it is called when a communicator first gets a CUDA stream. It returns the same each time: the
  /// devices, or null and the reason.
  std::function<std::pair<std::shared_ptr<Devices>, std::string>()> open_devices = {};
  std::shared_ptr<OpenCommunicators> communicators = std::make_shared<OpenCommunicators>();
  std::shared_ptr<WorkspacePool> workspaces = std::make_shared<WorkspacePool>();
  std::shared_ptr<BufferPool> buffers = std::make_shared<BufferPool>();
  std::shared_ptr<base::Cores> cores = std::make_shared<base::Cores>();

  /// The cost of messages between nodes, as measured at the start, or else for the tuning profile.
  std::optional<schedule::LinkCost> measured_link_between_nodes() const;
  /// The measured cost if there is one, or else the cost of the emulated link, or default_remote_link.
  schedule::LinkCost link_between_nodes() const;

  /// The cost of the slowest link of a communicator that spans `sites` sites.
  schedule::LinkCost slowest_link(Rank sites) const {
    return sites > 1 && site_link ? *site_link : link_between_nodes();
  }
};

inline std::optional<schedule::LinkCost> Runtime::measured_link_between_nodes() const {
  if (node_link) return node_link;
  return profile ? profile->remote : std::nullopt;
}

inline schedule::LinkCost Runtime::link_between_nodes() const {
  if (const auto measured = measured_link_between_nodes()) return *measured;
  schedule::LinkCost link = default_remote_link;
  if (options.link) {
    link.latency_s += options.link->delay.count();
    link.seconds_per_byte = 1 / options.link->bytes_per_second;
  }
  return link;
}

}  // namespace tutti::collectives
