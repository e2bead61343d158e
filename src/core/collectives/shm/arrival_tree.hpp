#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "collectives/shm/control.hpp"
#include "collectives/thresholds.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives::shm {

/// Tells the ranks of a large node that all of them have announced an operation. If each read the slots of
/// all others, the number of cache misses would grow with the square of their number.
///
/// This is a combining tree. A rank adds itself to the counter of a few ranks that share its cache. The last
/// one to do so resets that counter and continues at its parent, and the last rank of all writes the Release.
/// No rank has work to do after its own arrival, so one that is busy after an asynchronous call delays
/// nobody.
///
/// The counters also add up the hashes of the signatures. One Release is enough for all operations, because
/// no rank can arrive at the next operation before it has read this one's.
class ArrivalTree {
 public:
  /// A counter on the way of a rank. It is in the Control object of the rank with the same number.
  struct Meeting {
    Rank number = 0;
    std::uint64_t members = 0;
  };

  /// Returns the counters of a rank, from the leaf to the root. `caches` identifies the cache of each rank.
  static std::vector<Meeting> path_of(Rank rank, std::span<const std::int32_t> caches);

  ArrivalTree(Rank rank, std::span<const std::int32_t> caches, std::span<Control* const> controls)
      : path_(path_of(rank, caches)), controls_(controls) {}

  /// The slot of this rank must be complete.
  void arrive(std::uint64_t operation, std::uint64_t signature_hash) const;

  Release& release() const { return controls_.front()->release; }

  /// Whether all ranks have announced this signature. The operation must have been released.
  bool is_unanimous(std::uint64_t signature_hash) const {
    return release().signatures == (signature_hash << count_bits) * controls_.size();
  }

 private:
  /// The low bits of a counter hold the number of arrivals, and the others the sum of their hashes.
  static constexpr unsigned count_bits = 4;
  static_assert(few_ranks < 1 << count_bits);

  std::vector<Meeting> path_;
  std::span<Control* const> controls_;
};

}  // namespace tutti::collectives::shm
