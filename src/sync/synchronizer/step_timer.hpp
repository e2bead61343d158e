#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <utility>
#include <vector>

#include "base/clock.hpp"

namespace tutti::synchronizer {

/// Measures a rank's compute time per step, which is the time that the program takes to answer requests.
class StepTimer {
 public:
  static constexpr std::size_t remembered_steps = 9;

  /// Adds the time that the program has spent on a request. `completes_step` is true for an optimizer step.
  void add_computing(Seconds time, bool completes_step) {
    open_step_ += time;
    if (!completes_step) return;
    ++steps_;
    // After a slow spell, a rank with a low pace takes so few steps that the median would need many periods
    // to recover. Two consecutive steps that are much faster therefore discard the older ones. One is not
    // enough, since it may be the short last batch of an epoch.
    if (!last_steps_.empty() && 3 * std::max(open_step_, last_steps_.back()) < step_time())
      last_steps_.erase(last_steps_.begin(), last_steps_.end() - 1);
    last_steps_.push_back(std::exchange(open_step_, Seconds(0)));
    if (last_steps_.size() > remembered_steps) last_steps_.pop_front();
  }

  /// Adds the time that the host has waited for queued GPU work. It is spread over the steps since the
  /// previous call.
  void add_backlog(Seconds time) {
    const std::uint64_t steps = steps_ - std::exchange(steps_at_backlog_, steps_);
    if (steps == 0) open_step_ += time;
    for (std::size_t i = 0; i < steps && i < last_steps_.size(); ++i)
      last_steps_[last_steps_.size() - 1 - i] += time / static_cast<double>(steps);
  }

  std::uint64_t steps() const { return steps_; }

  /// The times of the most recent steps, oldest first.
  const std::deque<Seconds>& last_steps() const { return last_steps_; }

  /// Returns the median of the recent steps, which ignores outliers such as a checkpoint or a warm-up. Until
  /// the first step is complete, it returns the time spent in that step so far.
  Seconds step_time() const {
    if (last_steps_.empty()) return open_step_;
    std::vector<Seconds> sorted(last_steps_.begin(), last_steps_.end());
    std::ranges::sort(sorted);
    return sorted[(sorted.size() - 1) / 2];
  }

 private:
  std::uint64_t steps_ = 0;
  std::uint64_t steps_at_backlog_ = 0;
  Seconds open_step_{0};
  std::deque<Seconds> last_steps_;
};

}  // namespace tutti::synchronizer
