#include "reducer/online_race.hpp"

#include <algorithm>
#include <cstdint>
#include <vector>

#include "base/random.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using reducer::OnlineRace;

namespace {

/// Runs steps with the given times until the race ends. Returns how many steps it took.
template <class Time>
std::size_t race(OnlineRace& online_race, const Time& time_of) {
  std::size_t steps = 0;
  while (online_race.racing()) {
    if (online_race.record_step(time_of(online_race.current(), steps)))
      online_race.apply(online_race.decide());
    REQUIRE(++steps < 1000);
  }
  return steps;
}

std::size_t chosen_of(std::vector<OnlineRace::Contender> contenders, const std::vector<double>& seconds,
                      std::optional<std::size_t> incumbent = {}) {
  OnlineRace online_race(std::move(contenders), incumbent);
  race(online_race, [&](std::size_t contender, std::size_t) { return seconds[contender]; });
  return online_race.current();
}

/// Records steps of this length until the race is repeated, for at most `max_steps` checks. Returns the
/// number of checks.
std::size_t looks(OnlineRace& online_race, double seconds, std::size_t max_steps) {
  for (std::size_t look = 1; look <= max_steps; ++look) {
    while (!online_race.record_step(seconds)) {
    }
    const auto decision = online_race.decide();
    online_race.apply(decision);
    if (decision.remeasure != 0) return look;
  }
  return max_steps + 1;
}

}  // namespace

TEST_CASE("the fastest plan is chosen, and among equally fast ones that with the smallest error") {
  CHECK(chosen_of({{0}, {1}, {2}}, {3, 2, 1}) == 2);
  CHECK(chosen_of({{0}, {1}, {2}}, {1, 2, 3}) == 0);
  CHECK(chosen_of({{0}, {1}, {2}}, {1.015, 1.01, 1}) == 0);
  CHECK(chosen_of({{0}, {1}, {2}}, {1.03, 1.015, 1}) == 1);
  CHECK(chosen_of({{3}}, {1}) == 0);
}

TEST_CASE("the current plan is kept unless another one is clearly faster") {
  CHECK(chosen_of({{1}, {1}}, {1, 1.01}, 1) == 1);
  CHECK(chosen_of({{1}, {1}}, {1, 1.05}, 1) == 0);
  CHECK(chosen_of({{0}, {1}}, {1, 1}, 1) == 0);
}

TEST_CASE("slow plans leave the race after their first turn, and the first step of a turn is not counted") {
  OnlineRace online_race(std::vector<OnlineRace::Contender>{{0}, {1}, {2}});
  std::vector<std::size_t> steps_of(3);
  std::size_t in_trial = 0;
  std::size_t last = 3;
  race(online_race, [&](std::size_t contender, std::size_t) {
    in_trial = contender == last ? in_trial + 1 : 0;
    last = contender;
    ++steps_of[contender];
    const double usual = contender == 0 ? 2.0 : 1.0 + 0.05 * static_cast<double>(contender);
    return in_trial == 0 ? 100.0 : usual;
  });
  CHECK(steps_of[0] == OnlineRace::min_trial_steps);
  CHECK(steps_of[1] == OnlineRace::rounds * OnlineRace::min_trial_steps);
  CHECK(online_race.current() == 1);
  CHECK(online_race.measured(0) == 2.0);
}

TEST_CASE("turns have more steps if steps are short, except for plans that are much slower") {
  OnlineRace online_race(std::vector<OnlineRace::Contender>{{2}, {1}, {0}});
  std::vector<std::size_t> steps_of(3);
  race(online_race, [&](std::size_t contender, std::size_t) {
    ++steps_of[contender];
    return contender == 2 ? 0.02 : contender == 1 ? 0.0105 : 0.01;
  });
  CHECK(steps_of[0] == OnlineRace::max_trial_steps / 2 + 2 * OnlineRace::max_trial_steps);
  CHECK(steps_of[2] == OnlineRace::min_trial_steps);
  CHECK(online_race.current() == 0);
}

TEST_CASE("plans that differ by 10 % are distinguished although step times vary by 20 %") {
  int wrong = 0;
  for (std::uint64_t seed = 0; seed < 100; ++seed) {
    base::Random random(seed);
    OnlineRace online_race(std::vector<OnlineRace::Contender>{{1}, {1}, {1}});
    race(online_race, [&](std::size_t contender, std::size_t) {
      return (contender == 0   ? 0.0125
              : contender == 1 ? 0.014
                               : 0.0155) *
             std::max(0.5, 1 + 0.2 * random.normal());
    });
    wrong += online_race.current() != 0 ? 1 : 0;
  }
  CHECK(wrong <= 10);
}

TEST_CASE("one slow step does not change the decision") {
  OnlineRace online_race(std::vector<OnlineRace::Contender>{{0}, {1}});
  race(online_race, [&](std::size_t contender, std::size_t step) {
    return step == 2 ? 50.0 : contender == 0 ? 1.0 : 2.0;
  });
  CHECK(online_race.current() == 0);
}

TEST_CASE("the race is repeated after step times have changed, but later after a race without effect") {
  OnlineRace online_race(std::vector<OnlineRace::Contender>{{0}, {1}});
  race(online_race, [](std::size_t contender, std::size_t) { return contender == 0 ? 2.0 : 1.0; });
  CHECK(looks(online_race, 1.0, 20) == 21);
  CHECK(looks(online_race, 1.15, 20) == 21);
  CHECK(looks(online_race, 1.3, 20) == 2);
  CHECK(looks(online_race, 0.7, 20) == 1);  // the race was not run, so the times still differ
  OnlineRace again(std::vector<OnlineRace::Contender>{{0}, {1}}, 1, online_race.patience());
  race(again, [](std::size_t contender, std::size_t) { return contender == 0 ? 2.0 : 1.0; });
  CHECK(again.patience() == 4);
  CHECK(looks(again, 1.0, 1) == 2);
  CHECK(looks(again, 2.0, 20) == 4);
}

TEST_CASE("a check follows after more steps if steps are short") {
  for (const double seconds : {10.0, 1e-4}) {
    OnlineRace online_race(std::vector<OnlineRace::Contender>{{0}, {1}});
    race(online_race,
         [&](std::size_t contender, std::size_t) { return contender == 0 ? seconds : 3 * seconds; });
    std::size_t steps = 1;
    while (!online_race.record_step(seconds)) ++steps;
    CHECK(steps == (seconds > 1 ? 8 : 64));
  }
}

TEST_CASE("an invalid number of plans is refused") {
  CHECK_THROWS_AS(OnlineRace({}), InvalidArgument);
  CHECK_THROWS_AS(OnlineRace(std::vector<OnlineRace::Contender>(65)), InvalidArgument);
}
