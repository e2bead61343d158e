#include "base/settings.hpp"

#include "support/catch.hpp"

namespace tutti::base {
namespace {

std::string difference_of(const Settings& ours, const Settings& theirs) {
  return describe_difference({"rank 2", lines_of(ours)}, {"rank 0", lines_of(theirs)});
}

}  // namespace

TEST_CASE("a difference of settings names those that differ, and no others") {
  const Settings usual{{"seed", "1"}, {"codec", "'int8'"}, {"shards", "0"}};
  CHECK(difference_of(usual, usual).empty());
  CHECK(difference_of({{"seed", "3"}, {"codec", "'int8'"}, {"shards", "4"}}, usual) ==
        "rank 2 has seed 3 and shards 4, but rank 0 has seed 1 and shards 0");
  CHECK(difference_of({{"seed", "1"}, {"shards", "0"}}, usual) ==
        "rank 2 has no such setting, but rank 0 has codec 'int8'");
  CHECK(difference_of({usual[1], usual[0], usual[2]}, usual) ==
        "rank 2 has the settings of rank 0, but in another order");
  CHECK(difference_of({usual[0], usual[0]}, {usual[0]}) ==
        "rank 2 has seed 1, but rank 0 has no such setting");
}

TEST_CASE("a long difference of settings is abbreviated") {
  Settings many;
  for (int i = 0; i < 1000; ++i) many.emplace_back("parameter", std::to_string(i));
  CHECK(
      difference_of(many, {}) ==
      "rank 2 has parameter 0 and parameter 1 and parameter 2 and 997 more, but rank 0 has no such setting");
}

TEST_CASE("a line break in a value does not pass for another setting") {
  CHECK(difference_of({{"name", "a\nseed 1"}}, {{"name", "a"}, {"seed", "1"}}) ==
        "rank 2 has name a\\nseed 1, but rank 0 has name a and seed 1");
}

}  // namespace tutti::base
