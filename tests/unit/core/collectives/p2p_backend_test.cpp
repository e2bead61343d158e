#include "collectives/p2p/backend.hpp"

#include <algorithm>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "collectives/communicator/state.hpp"
#include "collectives/tuning_profile.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Collective;

namespace {

/// Calls `body` with the backend of one rank.
void on_rank_0(Rank ranks, const base::CoreOptions& options,
               const std::function<void(ScheduleBackend&)>& body) {
  run_local(ranks, {.core = options}, [&](Communicator& world) {
    if (world.rank() != 0) return;
    ScheduleBackend backend(collectives::state_of(world));
    body(backend);
  });
}

/// Returns the algorithm that each rank selects for a call, with these measured costs of messages.
std::string algorithm_of(Rank count_of_ranks, const Call& call, const schedule::LinkCost& local,
                         const schedule::LinkCost& remote = {}, bool is_remote = false) {
  const auto profile = std::make_shared<TuningProfile>();
  profile->local = local;
  profile->remote = remote;
  std::vector<std::string> names(static_cast<std::size_t>(count_of_ranks));
  run_local(count_of_ranks, {.profile = profile}, [&](Communicator& world) {
    ScheduleBackend backend(collectives::state_of(world));
    if (is_remote) backend.selector().set_remote(backend.selector().remote_link());
    names[static_cast<std::size_t>(world.rank())] = text_of(backend.choose(call));
  });
  CHECK(std::ranges::count(names, names[0]) == count_of_ranks);
  return names[0];
}

}  // namespace

TEST_CASE("the algorithm with the shortest predicted time is selected, the same on every rank") {
  const Call call{.count = 1 << 20};
  // If only the latency counts, a single round is best. If only the rate counts, no byte may be sent twice.
  const schedule::LinkCost only_latency{.latency_s = 1};
  const schedule::LinkCost only_rate{.seconds_per_byte = 1};
  CHECK(algorithm_of(8, call, only_latency) == "one_shot");
  CHECK(algorithm_of(8, call, only_rate) == "halving_doubling");  // the first one with this time
  // The link between nodes counts only if ranks are on several nodes.
  CHECK(algorithm_of(8, call, only_latency, only_rate, false) == "one_shot");
  CHECK(algorithm_of(8, call, only_latency, only_rate, true) == "halving_doubling");
}

TEST_CASE("all choices keep the order of additions that the call requires, the fastest first") {
  on_rank_0(6, {}, [](ScheduleBackend& backend) {
    for (const bool any_order : {false, true}) {
      Call call{.count = 5000, .order = any_order ? Order::any : Order::levels};
      const std::vector<AlgorithmChoice> choices = backend.choices(call);
      CHECK(choices.front() == backend.choose(call));
      Seconds before{0};
      for (const AlgorithmChoice& choice : choices) {
        call.algorithm = choice;
        CHECK(backend.predict(call) >= before);
        before = backend.predict(call);
        CHECK(backend.choose(call) == choice);
      }
      const auto has = [&](const char* name) {
        return std::ranges::any_of(choices,
                                   [&](const AlgorithmChoice& c) { return c.algorithm->name == name; });
      };
      CHECK(has("direct"));
      CHECK(has("ring") == any_order);
      CHECK(has("double_tree") == any_order);
    }
    const Call ring{.count = 9, .algorithm = parse_choice(Collective::allreduce, "ring")};
    CHECK_FALSE(backend.keeps_order(ring));
    Call integers = ring;
    integers.type = DType::i32;
    CHECK(backend.keeps_order(integers));
  });
}

TEST_CASE("calls that no schedule supports are refused with the reason") {
  on_rank_0(6, {}, [](const ScheduleBackend& backend) {
    CHECK(backend.unsupported({.count = 9}).empty());
    CHECK(backend.unsupported({.count = 9, .partial_output = true}).empty());
    for (const schedule::Algorithm& algorithm : schedule::algorithms()) {
      const Call call{
          .collective = algorithm.collective,
          .count = 9,
          .algorithm = {.backend = "p2p", .algorithm = &algorithm, .radix = algorithm.radices[0]}};
      INFO(algorithm.name);
      CHECK(backend.unsupported(call).empty());
    }
  });
}

TEST_CASE("segments have the size of the call, of the session, or one that suits the network") {
  const auto described = [](const char* algorithm, const base::CoreOptions& options, bool remote) {
    std::string text;
    on_rank_0(4, options, [&](ScheduleBackend& backend) {
      if (remote) backend.selector().set_remote(backend.selector().remote_link());
      text = backend.describe_schedule(
          {.count = 1 << 20, .algorithm = parse_choice(Collective::allreduce, algorithm)}, " here");
    });
    return text;
  };
  base::CoreOptions options;
  options.message_bytes = 50'000;
  CHECK_THAT(described("ring", options, false),
             ContainsSubstring("ring here: 6 rounds per rank in 1 channel, 4 blocks") &&
                 ContainsSubstring("up to 4194304 bytes, 2 in flight"));
  // Each of the four blocks of a segment is a message.
  CHECK_THAT(described("ring", options, true),
             ContainsSubstring("21 segments of up to 200000 bytes, 8 in flight"));
  options.segment_bytes = 1 << 19;
  options.segments_in_flight = 5;
  CHECK_THAT(described("ring", options, true),
             ContainsSubstring("8 segments of up to 524288 bytes, 5 in flight"));
  CHECK_THAT(described("ring:segment=1M:in-flight=3", options, true),
             ContainsSubstring("4 segments of up to 1048576 bytes, 3 in flight"));
}

TEST_CASE("no algorithm completes a call with empty blocks unless all ranks have made it") {
  constexpr Rank ranks = 5;
  for (const schedule::Algorithm& algorithm : schedule::algorithms()) {
    if (schedule::properties_of(algorithm.collective).rooted) continue;
    INFO(schedule::name_of(algorithm.collective) << " " << algorithm.name);
    for (const bool has_elements : {false, true}) {
      if (has_elements && algorithm.collective != Collective::allgather) continue;
      // Rank 0 differs, and has no elements. So its signature reaches only its neighbors with the data.
      const auto errors = run_local_catching(ranks, {}, [&](Communicator& world) {
        const std::vector<std::size_t> counts{0, 0, 0, 0, 1};
        std::int32_t input = 0;
        std::int32_t output = 0;
        Call call{
            .collective = algorithm.collective,
            .type = DType::i32,
            .algorithm = {.backend = "p2p", .algorithm = &algorithm, .radix = algorithm.radices.front()},
            .name = world.rank() == 0 ? "other" : "same"};
        if (has_elements) {
          call.input = &input;
          call.output = &output;
          call.count = 1;
          call.counts = counts;
        }
        collectives::state_of(world).run(call);
      });
      CHECK(std::ranges::count(errors, nullptr) == 0);
    }
  }
}

TEST_CASE("on a slow link, a latency that busy nodes have measured does not cost bytes") {
  const Call call{.count = 10'000, .order = Order::any};
  for (const double latency : {20e-6, 300e-6, 1.5e-3}) {
    const Runtime runtime;
    AlgorithmSelector selector(runtime, 4);
    selector.set_remote({.latency_s = latency, .seconds_per_byte = 8e-9});
    const AlgorithmChoice choice = selector.choose(call);
    CAPTURE(latency, text_of(choice));
    CHECK(schedule::busiest_link(schedule::GeneratedSchedule(*choice.algorithm, 4, 0, choice.radix), 1) <=
          1.5);
  }
}
