#pragma once

#include <cstdint>
#include <functional>

#include "methods/policies/plan.hpp"

namespace tutti::methods {

/// Keeps the method `auto` from taking a wait for a CPU for low bandwidth.
///
/// The bandwidth is estimated by dividing the time of an exchange by its size. On a busy node, a small
/// exchange mostly waits for a CPU, so the estimate is too low. Stronger compression would make the next
/// exchange smaller, and the error larger. An estimate is therefore *doubted* if it is less than half of the
/// *confirmed* bandwidth, and no plan may rest on it before a probe has tested it.
///
/// A probe is an uncompressed allreduce that grows until it takes several times as long as the exchanges did.
/// Waiting only adds time, so a fast probe refutes the estimate. The excess time of the exchanges then counts
/// as Job::stall, which does not depend on their size. A refutation lasts until the stall has doubled, or
/// until another probe would cost only a few percent of the training time.
///
/// A probe may pass a traffic shaper as a burst, so it never raises the confirmed bandwidth. It should follow
/// an exchange at once: if the shaper has slowed that exchange down, it has then no burst left to grant.
///
/// This class never communicates or reads a clock. All arguments must be the same on all ranks.
class BandwidthCheck {
 public:
  /// Runs an uncompressed allreduce of about this many bytes, and returns its seconds.
  using TimeAllreduce = std::function<double(double bytes)>;

  static constexpr double largest_probe_bytes = 16 << 20;

  /// The time per byte of the confirmed bandwidth; 0 if there is none.
  double confirmed() const { return confirmed_; }

  /// Accepts a measurement that was long enough to need no probe.
  void trust(double seconds_per_byte);
  /// Call it with the time per byte for which a plan has been chosen. A higher bandwidth than the confirmed
  /// one needs no probe, and becomes the bound for later estimates.
  void note_plan(double seconds_per_byte);

  bool doubts(const Job& job) const;

  /// Tests the bandwidth of `job`, which was estimated from transfers that seemed to take `transfer_seconds`.
  /// Call correct() afterwards.
  void probe(const Job& job, double transfer_seconds, std::uint64_t step,
             const TimeAllreduce& time_allreduce);

  /// Sets Job::stall. While a refutation lasts, this also replaces the estimate with the confirmed bandwidth.
  void correct(Job& job, double transfer_seconds, std::uint64_t step) const;

 private:
  /// Returns the part of `transfer_seconds` that the confirmed bandwidth does not explain.
  double stall_in(const Job& job, double transfer_seconds) const;

  double confirmed_ = 0;
  double refuted_stall_ = 0;
  std::uint64_t refuted_until_ = 0;  ///< the step at which the last refutation ends
};

}  // namespace tutti::methods
