#include "methods/policies/bandwidth_check.hpp"

#include <algorithm>

namespace tutti::methods {
namespace {

/// Times that differ by less than this factor count as the same measurement.
constexpr double tolerated_factor = 2;

}  // namespace

void BandwidthCheck::trust(double seconds_per_byte) {
  confirmed_ = std::max(confirmed_, seconds_per_byte);
}

void BandwidthCheck::note_plan(double seconds_per_byte) {
  confirmed_ = std::min(confirmed_, seconds_per_byte);
}

bool BandwidthCheck::doubts(const Job& job) const {
  return job.seconds_per_byte > tolerated_factor * confirmed_;
}

void BandwidthCheck::probe(const Job& job, double transfer_seconds, std::uint64_t step,
                           const TimeAllreduce& time_allreduce) {
  // A scheduler holds a process back for tens of milliseconds, and hardly ever for a second.
  const double long_enough = std::clamp(4 * transfer_seconds, 0.1, 1.0);
  const double intended = 1.25 * long_enough;
  double bytes = std::min(intended / job.seconds_per_byte, largest_probe_bytes);
  double spent = 0;
  const auto time_transfer = [&] {
    const double seconds = time_allreduce(bytes);
    spent += seconds;
    return std::max(seconds - job.latency, 0.1 * seconds);
  };
  for (;;) {
    double seconds = time_transfer();
    const auto is_last = [&] { return seconds >= long_enough || bytes >= largest_probe_bytes; };
    if (is_last()) seconds = std::min(seconds, time_transfer());  // one long wait must not decide
    if (is_last() || seconds <= confirmed_ * bytes) {
      trust(std::min(seconds / bytes, job.seconds_per_byte));
      break;
    }
    // A traffic shaper may have let this probe pass as a burst, so the growth is limited.
    constexpr double largest_growth = 8;
    const double growth = largest_growth * seconds > intended ? intended / seconds : largest_growth;
    bytes = std::min(growth * bytes, largest_probe_bytes);
  }
  refuted_until_ = 0;
  if (!doubts(job)) return;
  constexpr double training_per_probe = 30;
  constexpr double shortest_step = 1e-3;
  const double step_seconds = std::max(job.with(ReplicaScope::rank).steps.slowest, shortest_step);
  refuted_until_ = step + 1 + static_cast<std::uint64_t>(training_per_probe * spent / step_seconds);
  refuted_stall_ = stall_in(job, transfer_seconds);
}

void BandwidthCheck::correct(Job& job, double transfer_seconds, std::uint64_t step) const {
  job.stall = 0;
  if (step >= refuted_until_ || job.seconds_per_byte <= confirmed_) return;
  const double stall = stall_in(job, transfer_seconds);
  if (stall > tolerated_factor * refuted_stall_) return;
  job.stall = stall;
  job.seconds_per_byte = confirmed_;
}

double BandwidthCheck::stall_in(const Job& job, double transfer_seconds) const {
  return transfer_seconds * (1 - confirmed_ / job.seconds_per_byte);
}

}  // namespace tutti::methods
