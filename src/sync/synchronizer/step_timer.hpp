#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <utility>
#include <vector>

#include "base/clock.hpp"

namespace tutti::synchronizer {

/// Measures how long a rank computes in a step: the time in which the program answers its requests.
class StepTimer {
 public:
  static constexpr std::size_t remembered_steps = 9;

  /// The program has worked on a request for this long. An optimizer step completes its step.
  void add_computing(Seconds time, bool completes_step) {
    open_step_ += time;
    if (!completes_step) return;
    ++steps_;
    // A rank with a low pace would need many periods to outvote the steps of a slow spell, so two much faster
    // ones in a row end it. A single one may be the short last batch of an epoch.
    if (!last_steps_.empty() && 3 * std::max(open_step_, last_steps_.back()) < step_time())
      last_steps_.erase(last_steps_.begin(), last_steps_.end() - 1);
    last_steps_.push_back(std::exchange(open_step_, Seconds(0)));
    if (last_steps_.size() > remembered_steps) last_steps_.pop_front();
  }

  /// Adds the time by which the GPU lagged behind the host in the steps since the previous call.
  void add_backlog(Seconds time) {
    const std::uint64_t steps = steps_ - std::exchange(steps_at_backlog_, steps_);
    if (steps == 0) open_step_ += time;
    for (std::size_t i = 0; i < steps && i < last_steps_.size(); ++i)
      last_steps_[last_steps_.size() - 1 - i] += time / static_cast<double>(steps);
  }

  std::uint64_t steps() const { return steps_; }

  /// The oldest comes first.
  const std::deque<Seconds>& last_steps() const { return last_steps_; }

  /// The median of the last steps, so that a checkpoint or a warm-up does not count. During the first step it
  /// is the time so far, and before that 0.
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
