// Tests the judgment of `tutti status`. tests/programs/status_test.py looks at real runs.
#include "membership/status.hpp"

#include "support/catch.hpp"

TEST_CASE("a status tells members that need attention from those that only take their time") {
  using namespace tutti::membership;
  using tutti::Seconds;
  using enum Activity::Phase;
  const Activity usual{.phase = computing, .timeout = Seconds(300), .step_time = Seconds(1)};
  const auto [phase, phase_time, idle_time, step_time, state, is_degraded] =
      GENERATE(table<Activity::Phase, double, double, double, std::string, bool>({
          {computing, 0.5, 0, 1.1, "training", false},
          {computing, 60, 0, 1, "busy", false},
          {computing, 200, 0, 1, "stalled", true},
          {computing, 200, 200, 250, "slow", false},
          {exchanging, 3600, 2, 1, "waiting", false},  // a long transfer that makes progress
          {exchanging, 200, 200, 1, "waiting", true},
          {regrouping, 20, 20, 1, "regrouping", false},
          {regrouping, 200, 200, 1, "regrouping", true},
          {computing, 200, 1, 0, "training", false},  // a program with its own collectives
          {finishing, 3600, 2, 1, "finishing", false},
      }));
  RunStatus run{.members = {{.rank = 0, .activity = usual}, {.rank = 1, .activity = usual}}};
  Activity& second = *run.members[1].activity;
  second.phase = phase;
  second.phase_time = Seconds(phase_time);
  second.idle_time = Seconds(idle_time);
  second.step_time = Seconds(step_time);
  diagnose(run);
  CHECK(run.members[0].state == "training");
  CHECK(run.members[1].state == state);
  CHECK((run.state == RunStatus::State::degraded) == is_degraded);
}

TEST_CASE("a run whose hosts do not answer is not reported as stopped") {
  using namespace tutti::membership;
  RunStatus run{.members = {{.entry = {.name = "", .is_open = GENERATE(false, true)},
                             .rank = 0,
                             .liveness = GENERATE(Liveness::unreachable, Liveness::refused)}}};
  diagnose(run);
  CHECK(run.state == RunStatus::State::degraded);
}
