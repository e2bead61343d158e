#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "unit/core/conformance/cases.hpp"
#include "unit/core/conformance/guarded_buffer.hpp"
#include "unit/core/conformance/reference.hpp"

namespace tutti::conformance {

/// One case on one rank: its guarded buffers, its call, and the comparison with the reference.
class Trial : private base::NonCopyable {
 public:
  /// Fills the buffers, without communication. If the case is symmetric, they are placed in `symmetric`,
  /// which needs symmetric_bytes(). If `other_memory` is given, the call uses copies of them in that memory.
  Trial(Communicator& world, const Case& test, std::span<std::byte> symmetric = {},
        BufferMemory* other_memory = nullptr);
  ~Trial();

  static std::size_t symmetric_bytes(const Case& test, Rank ranks);

  struct Arguments {
    ConstView in;
    View out;
    std::span<const std::size_t> in_counts;
    std::span<const std::size_t> out_counts;
    CallOptions options;
  };

  /// What start() passes, for a test that makes the call in another way.
  Arguments arguments() const;
  /// Makes the call. The handle is empty unless the case is asynchronous.
  [[nodiscard]] Work start();

  // Each of these describes what is wrong, or returns an empty string. The call must have ended.

  /// Compares the output with the reference.
  std::string wrong_values();
  /// Looks for writes outside the output. That must also hold after a call that failed.
  std::string wrong_writes();

 private:
  /// A range of elements.
  struct Part {
    std::size_t first = 0;
    std::size_t count = 0;
  };

  void describe_blocks();
  std::vector<std::byte> reduced_output(const Placement& placement) const;
  void describe_alltoall();
  std::span<std::byte> bytes_of(const GuardedBuffer& buffer, Part part) const;
  template <class Reduction>
  Work reduce(const Reduction& op);
  void call_blocking();
  Work call_async();
  void fetch_copies();

  Communicator& world_;
  Case test_;
  BufferMemory* other_memory_;
  Part in_;                              ///< in a call in place, both lie in `output_`
  Part out_;                             ///< has no elements on a rank that gets no result
  std::size_t block_ = 0;                ///< the first element that this rank gets of a reduce-scatter
  std::vector<std::size_t> in_counts_;   ///< for alltoallv and reduce_scatterv
  std::vector<std::size_t> out_counts_;  ///< for alltoallv and allgatherv
  std::vector<std::byte> expected_;
  std::vector<std::byte> before_;  ///< the content of `output_` before the call
  std::vector<std::byte> contribution_;
  std::optional<GuardedBuffer> input_;  ///< empty in a call in place
  std::optional<GuardedBuffer> output_;
  std::byte* input_copy_ = nullptr;  ///< the pages of `input_` in `other_memory_`
  std::byte* output_copy_ = nullptr;
};

}  // namespace tutti::conformance
