#pragma once

#include <algorithm>
#include <limits>

#include "base/clock.hpp"

namespace tutti::tracing {

/// Estimates the offset from the local clock to another process's clock, from rounds of pings.
///
/// The other process has read its clock between the ping and its answer. That bounds the offset from both
/// sides, whatever the delays were (Cristian's algorithm). The middle of the tightest bounds of a round is
/// exact if the fastest messages take equally long in both directions.
class ClockOffset {
 public:
  /// `same_clock` is the offset if both processes read the same clock, as they do on one host.
  explicit ClockOffset(Seconds same_clock) : offset_(same_clock) {}

  /// `sent` and `answered` are local times, and `theirs` is the time in the answer.
  void add_ping(Seconds sent, Seconds theirs, Seconds answered) {
    low_ = std::max(low_, theirs - answered);
    high_ = std::min(high_, theirs - sent);
  }

  /// Ends a round of at least one ping, and returns the estimate.
  Seconds end_round() {
    const Seconds width = high_ - low_;
    const bool is_first = best_width_ == endless;
    if (is_first) is_same_clock_ = low_ <= offset_ && offset_ <= high_;
    best_width_ = std::min(best_width_, std::max(width, Seconds(0)));
    // Pings that have queued behind gradients in one direction would shift the middle. Their bounds still
    // hold.
    const bool is_sharp = width <= 1.5 * best_width_;
    if (!is_same_clock_) offset_ = is_sharp ? (low_ + high_) / 2 : std::clamp(offset_, low_, high_);
    low_ = -endless;
    high_ = endless;
    return offset_;
  }

  /// Whether the first round has shown that further ones are needless.
  bool is_same_clock() const { return is_same_clock_; }

 private:
  static constexpr Seconds endless{std::numeric_limits<double>::infinity()};

  Seconds offset_;
  Seconds low_ = -endless;
  Seconds high_ = endless;
  Seconds best_width_ = endless;
  bool is_same_clock_ = false;
};

}  // namespace tutti::tracing
