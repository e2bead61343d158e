#include "bench/tune.hpp"

#include <vector>

#include "base/error.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "support/ticking_clock.hpp"

using namespace tutti;
using namespace tutti::bench;

/// Returns a tuning profile for which only one message size was measured, besides the links.
static collectives::TuningProfile tuned_once(Communicator& world) {
  const base::SteadyClock clock;
  return tune(world, clock, {.begin = 4, .end = 4, .seconds = 0.001}, "test", [](const SizeResult&) {});
}

TEST_CASE("links are measured between the ranks that have them, and all ranks get the same costs") {
  for (const std::vector<std::int32_t>& nodes :
       {std::vector<std::int32_t>{5, 5}, {5, 6, 7}, {5, 6, 5}, {5}}) {
    const auto ranks = static_cast<Rank>(nodes.size());
    std::vector<std::string> profiles(nodes.size());
    run_local(ranks, {.shared_memory = true, .nodes = nodes}, [&](Communicator& world) {
      const collectives::TuningProfile profile = tuned_once(world);
      profiles[static_cast<std::size_t>(world.rank())] = profile.to_json();
      const bool near = std::ranges::count(nodes, 5) > 1;
      const bool far = nodes.back() == 7 || nodes == std::vector<std::int32_t>{5, 6, 5};
      base::require(profile.local.has_value() == near, "the link in a node is wrong");
      base::require(profile.remote.has_value() == far, "the link between nodes is wrong");
      base::require(profile.memory.has_value() == (near && !far), "the shared memory is wrong");
      for (const auto& link : {profile.local, profile.remote, profile.memory}) {
        if (!link) continue;
        base::require(link->latency_s > 0 && link->seconds_per_byte > 0 && link->reduce_seconds_per_byte > 0,
                      "a cost is not positive");
      }
    });
    for (const std::string& profile : profiles) CHECK(profile == profiles[0]);
  }
}

// The emulated link guarantees only lower bounds: a busy machine or a sanitizer can add any amount of time.
TEST_CASE("the measured cost of a slow link is at least that of the link") {
  LocalOptions options{.shared_memory = true, .nodes = {0, 1}};
  options.link = base::parse_link("4gbit,0.3ms", "link");
  run_local(2, options, [&](Communicator& world) {
    const collectives::TuningProfile profile = tuned_once(world);
    const schedule::LinkCost& link = *profile.remote;
    base::require(link.latency_s > 0.00029, "the latency is {} s", link.latency_s);
    base::require(link.seconds_per_byte > 1.9e-9, "a byte takes {} s", link.seconds_per_byte);
  });
}

TEST_CASE("the cost of a link is half a round trip, and the cost per byte excludes the latency") {
  schedule::LinkCost link;
  run_local(2, {.shared_memory = true, .nodes = {0, 1}}, [&](Communicator& world) {
    collectives::TuningProfile profile;
    measure_links(world, TickingClock(), profile);
    if (world.rank() == 1) link = profile.remote.value();
  });
  // On this clock each sample takes one second. A sample is 16 round trips of 8 bytes, or one of 4 MiB.
  CHECK(link.latency_s == Approx(1.0 / 32));
  CHECK(link.seconds_per_byte == Approx((1.0 / 2 - 1.0 / 32) / (4 << 20)));
}
