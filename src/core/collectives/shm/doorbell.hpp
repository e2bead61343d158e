#pragma once

#include <atomic>
#include <cstdint>

#include "base/clock.hpp"

namespace tutti::collectives::shm {

/// Lets ranks sleep until another one has made progress. It lives in shared memory, and starts as zeros.
class Doorbell {
 public:
  /// Wakes all sleepers. Without a fence, this can miss a rank that is just falling asleep. That is cheaper
  /// than a fence in every call, since a rank sleeps for a millisecond at most.
  void ring() {
    if (sleepers_.load(std::memory_order_relaxed) != 0) wake_sleepers();
  }

  /// Sleeps until ring() is called, but not longer than `timeout`. Returns at once if `ready()` is true.
  template <class Ready>
  void sleep(Seconds timeout, const Ready& ready) {
    const std::uint32_t seen = rings_.load(std::memory_order_acquire);
    sleepers_.fetch_add(1, std::memory_order_seq_cst);
    if (!ready()) wait_for_change(seen, timeout);
    sleepers_.fetch_sub(1, std::memory_order_relaxed);
  }

 private:
  void wake_sleepers();
  void wait_for_change(std::uint32_t seen, Seconds timeout);

  std::atomic<std::uint32_t> sleepers_;
  std::atomic<std::uint32_t> rings_;  ///< the futex
};

}  // namespace tutti::collectives::shm
