#pragma once

#include <poll.h>

#include <algorithm>
#include <cmath>
#include <vector>

#include "base/clock.hpp"

namespace tutti::net {

/// The wait of an event loop. In each iteration, every part of the loop does what it can without blocking,
/// and tells the poller what it needs next. Then wait() sleeps until any of that has happened.
class Poller {
 public:
  /// The time at which this iteration began.
  Seconds now() const { return now_; }

  /// Ends the next wait when the descriptor has one of these events of poll().
  void watch(int descriptor, short events = POLLIN) { watched_.push_back({descriptor, events, 0}); }

  /// Ends the next wait at this time, at the latest.
  void wake_at(Seconds time) { until_ = std::min(until_, time); }

  /// Whether the last wait saw no event on the descriptor, so a system call on it would be wasted.
  bool is_quiet(int descriptor) const { return std::ranges::binary_search(quiet_, descriptor); }

  void wait() {
    const double milliseconds = std::ceil((until_ - clock_.now()).count() * 1e3);
    const int ready = poll(watched_.data(), watched_.size(), static_cast<int>(std::max(0.0, milliseconds)));
    quiet_.clear();
    for (const pollfd& entry : watched_) {
      if (ready >= 0 && entry.revents == 0) quiet_.push_back(entry.fd);
    }
    std::ranges::sort(quiet_);
    watched_.clear();
    now_ = clock_.now();
    until_ = now_ + longest_wait;
  }

 private:
  static constexpr Seconds longest_wait{3600};

  base::SteadyClock clock_;
  Seconds now_ = clock_.now();
  Seconds until_ = now_ + longest_wait;
  std::vector<pollfd> watched_;
  std::vector<int> quiet_;  ///< sorted
};

}  // namespace tutti::net
