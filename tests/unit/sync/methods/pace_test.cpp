#include "methods/policies/pace.hpp"

#include "methods/policies/policy.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::methods;

namespace {

Pace pace_of(std::string_view text, Rank rank, Rank ranks) {
  return std::get<LockstepPolicy>(
             make_phases("local:pace=" + std::string(text), rank, ranks, 0, 0).front().policy)
      .pace;
}

}  // namespace

TEST_CASE("a rank takes the fraction of the steps that its pace says") {
  for (int percent = 1; percent <= 100; ++percent) {
    int taken = 0;
    for (std::uint64_t step = 0; step < 100; ++step) taken += takes_step(percent / 100.0, step) ? 1 : 0;
    CHECK(taken == percent);
  }
}

TEST_CASE("a list of paces is completed with 1, and the fastest rank has 1") {
  CHECK(pace_of("1,1,0.2", 2, 3).own == 0.2);
  CHECK(pace_of("0.5", 3, 4).own == 1);
  CHECK(pace_of("0.5,0.25,1", 1, 2).own == 0.5);
  for (const char* const text : {"0", "1,,1", "1,2", "fast", "1,", "nan"})
    CHECK_THROWS_AS(pace_of(text, 0, 3), InvalidArgument);
  CHECK_THROWS_AS(require_pace_of_known_ranks(make_phases("local:pace=1,1,0.2", 0, 2, 0, 0), 2),
                  InvalidArgument);
}

TEST_CASE("the pace of a slow rank leaves it time for the exchanges") {
  CHECK(pace_for(1.1, {16, 1, 0}, 1) == 1);
  CHECK(pace_for(2, {16, 1, 0}, 1) == 0.5);
  // Three steps fit in a period. A fourth would make the others wait, unless a delay hides it.
  CHECK(pace_for(5, {16, 1, 0}, 0.25) == 49.0 / 256);
  CHECK(pace_for(5, {16, 1, 8}, 0.25) == 51.0 / 256);
  // Here each step of the slow rank stalls the others for three of theirs.
  CHECK(pace_for(5, {4, 4, 1}, 1) == 0.5);
  CHECK(pace_for(5, {4, 4, 1}, 1.0 / 64) < 0.01);
  CHECK(pace_for(5.2, {16, 1, 8}, 48.0 / 256) == 48.0 / 256);
}
