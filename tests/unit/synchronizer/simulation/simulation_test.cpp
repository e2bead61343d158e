// The methods that run in rounds, in virtual time and in scenarios that seeds choose.
#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <string>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "support/catch.hpp"
#include "support/paths.hpp"
#include "support/seeds.hpp"
#include "unit/synchronizer/simulation/rules.hpp"

using namespace tutti;

TEST_CASE("in any scenario, no rank starves, all end alike, and a replay is equal") {
  const auto [first, last] = selected_seeds(200, 10000);
  for (std::uint64_t seed = first; seed <= last; ++seed) {
    const simulation::Scenario scenario(seed);
    simulation::Record record;
    try {
      record = simulation::run(scenario);
      simulation::check_rules(scenario, record);
      simulation::check_replay(scenario, record);
      base::require(simulation::run(scenario) == record, "a second run with the same seed was different");
      SUCCEED();
    } catch (const std::exception& error) {
      std::string journals;
      for (const auto& interval : record) journals += first == last ? interval.journal : "";
      FAIL_CHECK(
          fmt::format("seed {0}: {1}\n{2}{3}To repeat it, and see its journal:\nTUTTI_TEST_SEEDS={0} {4}",
                      seed, error.what(), scenario.text(), journals,
                      build_path("tests/unit/synchronizer/test_simulated_rounds")));
    }
  }
}
