// The methods that follow measured times, pace=auto and auto, in virtual time.
#include <fmt/format.h>

#include "support/simulation.hpp"
#include "unit/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;
using Catch::Matchers::StartsWith;

namespace {

constexpr std::size_t parameters = 40'000;
constexpr double usual_step = 0.05;

struct Scenario {
  SyncOptions options;
  Rank ranks = 3;
  std::uint64_t steps = 300;
  std::function<double(Rank, std::uint64_t step)> step_seconds = [](Rank, std::uint64_t) {
    return usual_step;
  };
  std::function<double(std::uint64_t step)> megabits = [](std::uint64_t) { return 1e4; };
  std::uint64_t batches_of_rank_1 = Synchronizer::forever;
};

struct Outcome {
  std::vector<Values> models;
  std::vector<std::uint64_t> updates;  ///< of each rank
  std::vector<double> paces;           ///< at the end
  std::vector<double> times;           ///< at which rank 0 began each step
  std::vector<std::string> plans;      ///< of each of these steps
  std::string journal;
};

Outcome simulate(const Scenario& scenario) {
  const auto ranks = static_cast<std::size_t>(scenario.ranks);
  Outcome outcome{std::vector(ranks, Values(parameters)),
                  std::vector<std::uint64_t>(ranks),
                  std::vector<double>(ranks),
                  {},
                  {},
                  {}};
  outcome.times.resize(scenario.steps);
  outcome.plans.resize(scenario.steps);
  SyncOptions options = scenario.options;
  options.on_journal = [&](std::string_view line) { outcome.journal += fmt::format("{}\n", line); };
  std::uint64_t current = 0;
  const SimulationOptions network{.latencies = std::vector(ranks, Seconds(0.0002)),
                                  .seconds_per_byte = [&] { return 8e-6 / scenario.megabits(current); }};
  run_simulated(scenario.ranks, network, [&](Communicator& world) {
    const auto own = static_cast<std::size_t>(world.rank());
    Values& w = outcome.models[own];
    Synchronizer sync(world, {{.name = "w", .values = w}}, options);
    std::uint64_t batches = own == 1 ? scenario.batches_of_rank_1 : Synchronizer::forever;
    const auto answer = [&](const Request& request) {
      const std::span<float> g = sync.gradients();
      if (!request.wants_gradient) {
        for (std::size_t i = 0; i < parameters; ++i) w[i] -= rate * g[i];
        ++outcome.updates[own];
        if (own == 0) outcome.plans[request.step] = sync.statistics().plan;
        return;
      }
      if (own == 0) outcome.times[current = request.step] = virtual_time(world).count();
      spend(world, Seconds(scenario.step_seconds(world.rank(), request.step)));
      const float target = sample(world.rank(), request.batch, 0);
      for (std::size_t i = 0; i < parameters; ++i) g[i] = w[i] - target - static_cast<float>(i % 7) / 64;
    };
    auto request = sync.next(scenario.steps);
    for (; request && (!request->wants_gradient || batches-- > 0); request = sync.next(scenario.steps))
      answer(*request);
    while (request && (request = sync.next_without_data(scenario.steps))) answer(*request);
    outcome.paces[own] = sync.statistics().pace;
    sync.finish();
  });
  return outcome;
}

/// Seconds for each of the run's steps from `first` on.
double step_time(const Outcome& outcome, std::size_t first) {
  return (outcome.times.back() - outcome.times[first]) /
         static_cast<double>(outcome.times.size() - 1 - first);
}

/// Replays a run with other speeds.
void require_same_replay(Scenario scenario, const Outcome& recorded) {
  scenario.options.replay = recorded.journal;
  scenario.step_seconds = [](Rank rank, std::uint64_t) { return 0.001 * (3 - rank % 3); };
  scenario.megabits = [](std::uint64_t) { return 1e3; };
  const Outcome replayed = simulate(scenario);
  CHECK(replayed.updates == recorded.updates);
  CHECK(replayed.plans == recorded.plans);
  CHECK((replayed.models == recorded.models));
}

bool has_converged(const Outcome& outcome) {
  return all_equal(outcome.models) &&
         largest_difference(outcome.models[0], Values(parameters, 1.05F)) < 0.35F;
}

}  // namespace

TEST_CASE("with pace=auto, a slow rank costs the others no time, and the run can be replayed") {
  const std::string method =
      GENERATE("local:period=16:pace=auto", "local:period=16:fragments=2:delay=3:pace=auto+int4");
  const Scenario scenario{.options = {.method = method}, .step_seconds = [](Rank rank, std::uint64_t) {
                            return usual_step * (rank == 2 ? 5 : 1);
                          }};
  const Outcome outcome = simulate(scenario);
  CHECK(step_time(outcome, 70) < 1.05 * usual_step);
  CHECK(outcome.updates[1] == scenario.steps);
  CHECK(outcome.paces[2] > 0.15);
  CHECK(outcome.paces[2] <= 0.2);
  CHECK(has_converged(outcome));
  require_same_replay(scenario, outcome);
}

TEST_CASE("pace=auto follows a rank that slows down and recovers, also if another runs out of data") {
  const Scenario scenario{.options = {.method = "local:period=8:delay=2:pace=auto"},
                          .step_seconds =
                              [](Rank rank, std::uint64_t step) {
                                return usual_step * (rank == 2 && step >= 50 && step < 170 ? 4 : 1);
                              },
                          .batches_of_rank_1 = 123};
  const Outcome outcome = simulate(scenario);
  CHECK(outcome.updates[2] < 240);
  CHECK(outcome.paces[2] == 1);
  require_same_replay(scenario, outcome);
}

TEST_CASE("when the fastest rank runs out of data, the others take every step from the next exchange on") {
  const Scenario scenario{
      .options = {.method = "local:period=50:pace=auto"},
      .step_seconds = [](Rank rank, std::uint64_t) { return usual_step * (rank == 1 ? 1 : 4); },
      .batches_of_rank_1 = 160};
  const Outcome outcome = simulate(scenario);
  CHECK(std::count(outcome.times.begin() + 150, outcome.times.begin() + 200, 0) > 30);
  CHECK(std::count(outcome.times.begin() + 200, outcome.times.end(), 0) == 0);
  require_same_replay(scenario, outcome);
}

TEST_CASE("auto chooses a setting that keeps ranks computing, on any link", "[slow]") {
  const auto [megabits, expected] =
      GENERATE(table<double, std::string>({{1e4, "^bsp$"},
                                           {100, R"(^bsp\+int[48]$)"},
                                           {4, R"(^local:period=4:.*\+int4$)"},
                                           {0.5, R"(^local:period=4:.*\+blocktopk.*)"},
                                           {0.1, R"(^local:period=(16|32):.*density=0.15.*)"}}));
  CAPTURE(megabits);
  const Scenario scenario{.options = {.method = "auto"},
                          .steps = 200,
                          .megabits = [rate = megabits](std::uint64_t) { return rate; }};
  const Outcome outcome = simulate(scenario);
  CHECK_THAT(outcome.plans.back(), Catch::Matchers::Matches(expected));
  CHECK(outcome.plans.front() == outcome.plans.back());
  CHECK(step_time(outcome, 10) < 1.2 * usual_step);
  CHECK(has_converged(outcome));
  // The plan can be pasted back.
  Scenario pasted = scenario;
  pasted.options.method = outcome.plans.back();
  CHECK((simulate(pasted).models == outcome.models));
}

TEST_CASE("auto plans again within five periods if the link becomes ten times slower", "[slow]") {
  const double megabits = GENERATE(1000, 100, 3);
  CAPTURE(megabits);
  constexpr std::uint64_t change = 101;
  constexpr std::uint64_t period = 4;
  const Scenario scenario{
      .options = {.method = "auto"},
      .steps = 200,
      .megabits = [=](std::uint64_t step) { return step < change ? megabits : megabits / 10; },
      .batches_of_rank_1 = GENERATE(Synchronizer::forever, std::uint64_t{107})};
  const Outcome outcome = simulate(scenario);
  CHECK(outcome.plans[change] == outcome.plans[0]);
  CHECK(outcome.plans[change + 5 * period] != outcome.plans[change]);
  CHECK(step_time(outcome, change + 5 * period) < 1.2 * usual_step);
  CHECK(has_converged(outcome));
  require_same_replay(scenario, outcome);
}

TEST_CASE("auto sends more again once the link is faster, but keeps its optimizers apart", "[slow]") {
  const Outcome outcome =
      simulate({.options = {.method = "auto"}, .steps = 800, .megabits = [](std::uint64_t step) {
                  return step < 50 ? 2 : 1e4;
                }});
  CHECK_THAT(outcome.plans[0], ContainsSubstring("+"));
  CHECK(outcome.plans.back() == "local:period=4:fragments=4:delay=0:outer-momentum=auto");
  CHECK(has_converged(outcome));
}

TEST_CASE("auto corrects the plan of a slow first step") {
  const Outcome outcome =
      simulate({.options = {.method = "auto"},
                .steps = 60,
                .step_seconds = [](Rank, std::uint64_t step) { return usual_step * (step == 0 ? 100 : 1); },
                .megabits = [](std::uint64_t) { return 4; }});
  CHECK_THAT(outcome.plans[0], StartsWith("bsp"));
  CHECK_THAT(outcome.plans[20], StartsWith("local"));
}

TEST_CASE("auto lets a slow rank go at its own pace, unless that is turned off", "[slow]") {
  Scenario scenario{.options = {.method = "auto"}, .step_seconds = [](Rank rank, std::uint64_t) {
                      return usual_step * (rank == 2 ? 5 : 1);
                    }};
  const Outcome paced = simulate(scenario);
  CHECK_THAT(paced.plans.back(), ContainsSubstring("pace=auto"));
  CHECK(step_time(paced, 140) < 1.1 * usual_step);
  CHECK(paced.paces[2] > 0.15);
  require_same_replay(scenario, paced);
  scenario.options.method = "auto:pace=off";
  scenario.steps = 60;
  const Outcome waiting = simulate(scenario);
  CHECK(waiting.plans.back() == "bsp");
  CHECK(waiting.updates == std::vector<std::uint64_t>(3, 60));
}

TEST_CASE("auto leaves bsp at its first review if a rank has been far slower from the start") {
  const auto [fast, slow, leaves] =
      GENERATE(table<double, double, bool>({{0.2, 0.6, true}, {0.2, 0.35, false}, {0.002, 0.02, false}}));
  CAPTURE(fast, slow);
  const Outcome outcome = simulate({.options = {.method = "auto"},
                                    .steps = 24,
                                    .step_seconds = [usual = fast, longest = slow](Rank rank, std::uint64_t) {
                                      return rank == 2 ? longest : usual;
                                    }});
  CHECK(outcome.plans[16].starts_with("local") == leaves);
}

TEST_CASE("if the first step hides a slow rank, auto soon corrects its plan without measuring the link") {
  const Outcome outcome = simulate(
      {.options = {.method = "auto"},
       .steps = 24,
       .step_seconds = [](Rank rank,
                          std::uint64_t step) { return usual_step * (rank == 2 && step > 0 ? 3 : 1); },
       .megabits = [](std::uint64_t) { return 4; }});
  CHECK_THAT(outcome.plans[0], StartsWith("local") && !ContainsSubstring("pace"));
  CHECK_THAT(outcome.plans[8], ContainsSubstring("pace=auto"));
  // Step 0 includes a measurement of the link.
  const double first_review = outcome.times[1] - outcome.times[0];
  for (std::size_t step = 1; step + 1 < outcome.times.size(); ++step)
    CHECK(outcome.times[step + 1] - outcome.times[step] < first_review / 2 + 3 * usual_step);
}

TEST_CASE("a slow start or a short slow spell costs a rank neither its pace nor bsp", "[slow]") {
  const std::string method = GENERATE("auto", "local:period=4:fragments=4:delay=1:pace=auto");
  const auto [first, last] = GENERATE(std::pair<std::uint64_t, std::uint64_t>(0, 2),
                                      std::pair<std::uint64_t, std::uint64_t>(20, 40));
  CAPTURE(method, first);
  const Outcome outcome =
      simulate({.options = {.method = method},
                .steps = 250,
                .step_seconds = [begin = first, end = last](Rank rank, std::uint64_t step) {
                  return usual_step * (rank > 0 && step >= begin && step < end ? 15 : 1);
                }});
  CHECK(outcome.updates[2] > 150);
  CHECK(outcome.paces[2] == 1);
  CHECK(outcome.plans.back() == (method == "auto" ? "bsp" : ""));
}

TEST_CASE("auto leaves bsp if ranks keep waiting, although neither link nor medians explain it") {
  const Outcome outcome = simulate(
      {.options = {.method = "auto"}, .steps = 120, .step_seconds = [](Rank rank, std::uint64_t step) {
         return usual_step * (std::cmp_equal(step % 4, rank) ? 5 : 1);
       }});
  CHECK(outcome.plans[40] == "bsp");
  CHECK_THAT(outcome.plans.back(), StartsWith("local"));
}

TEST_CASE("a short last batch in each epoch changes no pace") {
  const Outcome outcome = simulate({.options = {.method = "local:period=10:delay=2:pace=auto"},
                                    .steps = 100,
                                    .step_seconds = [](Rank rank, std::uint64_t step) {
                                      return usual_step / (rank == 0 && step % 10 == 9 ? 5 : 1);
                                    }});
  CHECK(outcome.updates == std::vector<std::uint64_t>(3, 100));
}

TEST_CASE("a hopelessly slow rank makes auto choose neither a long period nor a codec") {
  const Outcome outcome =
      simulate({.options = {.method = "auto", .steps = 200},
                .steps = 100,
                .step_seconds = [](Rank rank, std::uint64_t) { return usual_step * (rank == 2 ? 35 : 1); }});
  CHECK(outcome.plans.back() == "local:period=4:fragments=4:delay=1:outer-momentum=auto:pace=auto");
}
