#include "methods/policies/bandwidth_check.hpp"

#include "base/random.hpp"
#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::methods;

namespace {

constexpr double step_seconds = 0.01;

/// A link on which each allreduce also waits for a CPU, for 0.5 to 1.5 times `wait`.
struct BusyLink {
  /// Returns what the meter would conclude from exchanges of this size.
  Job estimate(double bytes) const {
    return {.replicas = {ReplicaSet{.count = 4, .steps = {step_seconds, step_seconds, step_seconds}}},
            .seconds_per_byte = seconds_of(bytes) / bytes};
  }

  double seconds_of(double bytes) const { return wait + bytes * seconds_per_byte; }

  /// Returns the corrected estimate, after a probe if it is doubted.
  Job review(BandwidthCheck& check, double bytes, std::uint64_t step) {
    Job job = estimate(bytes);
    check.correct(job, seconds_of(bytes), step);
    if (!check.doubts(job)) return job;
    check.probe(job, seconds_of(bytes), step, [this](double probed) {
      const double seconds = seconds_of(probed) + wait * (random.unit() - 0.5);
      probing_seconds += seconds;
      return seconds;
    });
    check.correct(job, seconds_of(bytes), step);
    return job;
  }

  double seconds_per_byte = 0;
  double wait = 0;
  double probing_seconds = 0;
  base::Random random{1, 2};
};

}  // namespace

TEST_CASE("waits for a CPU count as a stall however small the exchanges are, and cost few probes") {
  BusyLink link{.seconds_per_byte = 8 / GENERATE(1e7, 1e8, 1e9), .wait = GENERATE(0.005, 0.04, 0.2)};
  const double bytes = GENERATE(100.0, 2000.0);
  CAPTURE(link.seconds_per_byte, link.wait, bytes);
  BandwidthCheck check;
  if (GENERATE(false, true)) check.trust(link.seconds_per_byte);
  constexpr std::uint64_t steps = 100'000;
  for (std::uint64_t step = 0; step < steps; step += 100) {
    const Job job = link.review(check, bytes, step);
    REQUIRE(job.seconds_per_byte >= link.seconds_per_byte);
    REQUIRE(job.seconds_per_byte < 3.5 * link.seconds_per_byte);
    const double explained = job.stall + bytes * job.seconds_per_byte;
    REQUIRE(std::abs(explained / link.seconds_of(bytes) - 1) < 1e-6);
  }
  CHECK(link.probing_seconds < 0.05 * steps * step_seconds);
}

TEST_CASE("one short probe confirms a real fall of the bandwidth, also on busy nodes") {
  BusyLink link{.seconds_per_byte = 8 / GENERATE(1e6, 1e8), .wait = GENERATE(0.0, 0.04)};
  const double bytes = 0.05 / link.seconds_per_byte;
  BandwidthCheck check;
  check.trust(link.seconds_per_byte);
  link.review(check, 100, 0);
  link.probing_seconds = 0;
  link.seconds_per_byte *= GENERATE(5, 100);
  for (std::uint64_t step = 1; step < 10; ++step)
    CHECK(std::abs(link.review(check, bytes, step).seconds_per_byte / link.seconds_per_byte - 1) < 0.2);
  CHECK((link.probing_seconds > 0 && link.probing_seconds < 3));
}

TEST_CASE("a fall that takes as long as the waits before it is noticed once their refutation has ended") {
  constexpr double bytes = 1000;
  BusyLink link{.seconds_per_byte = 8e-8, .wait = 0.04};
  BandwidthCheck check;
  CHECK(link.review(check, bytes, 0).stall > 0.03);
  link = {.seconds_per_byte = 0.04 / bytes};
  const Job job = link.review(check, bytes, 10'000);
  CHECK(job.stall == 0);
  CHECK(std::abs(job.seconds_per_byte / link.seconds_per_byte - 1) < 1e-6);
}

TEST_CASE("the bandwidth for which a plan was chosen bounds later estimates") {
  BandwidthCheck check;
  check.trust(1e-5);
  CHECK_FALSE(check.doubts({.seconds_per_byte = 1.5e-5}));
  check.note_plan(1e-8);
  CHECK(check.doubts({.seconds_per_byte = 1e-7}));
}

TEST_CASE("a probe that passes a traffic shaper as a burst does not raise the confirmed bandwidth") {
  const double seconds_per_byte = 8 / GENERATE(1e5, 1e6, 1e7, 1e8);
  const double burst = GENERATE(16, 128, 1024) * 1024.0;
  const double error = GENERATE(2.1, 5.0, 50.0);  // of the estimate
  CAPTURE(seconds_per_byte, burst, error);
  BandwidthCheck check;
  check.trust(seconds_per_byte);
  Job job{.latency = 0.025, .seconds_per_byte = error * seconds_per_byte};
  const double transfer_seconds = GENERATE(0.01, 0.3);
  REQUIRE(check.doubts(job));
  check.probe(job, transfer_seconds, 0,
              [&](double bytes) { return job.latency + std::max(0.0, bytes - burst) * seconds_per_byte; });
  check.correct(job, transfer_seconds, 0);
  CHECK(std::abs(job.seconds_per_byte / seconds_per_byte - 1) < 1e-6);
}
