#pragma once

#include <algorithm>
#include <chrono>

#include "base/non_copyable.hpp"

namespace tutti {

/// A duration, or a time since the start of a Clock. Code outside of `base` receives the time from a Clock
/// that was passed to it, so that tests can control it.
using Seconds = std::chrono::duration<double>;

namespace base {

class Clock : private base::NonCopyable {
 public:
  virtual ~Clock() = default;
  /// Time since an arbitrary, fixed moment. It never decreases.
  virtual Seconds now() const = 0;
};

/// The system's monotonic clock.
class SteadyClock final : public Clock {
 public:
  Seconds now() const override { return std::chrono::steady_clock::now().time_since_epoch(); }
};

/// Returns how much longer a long transfer takes than a short one, for the calculation of a rate.
///
/// The two are timed at different moments, so under load their difference can vanish or be negative, which
/// would make bytes free. A difference below the time of the short transfer is therefore taken for noise.
constexpr double time_for_bytes(double long_seconds, double short_seconds) {
  return std::max(long_seconds - short_seconds, std::min(long_seconds, short_seconds));
}

}  // namespace base
}  // namespace tutti
