// Tests the selection of an instruction set.
#include <algorithm>
#include <string>
#include <vector>

#include "simd/simd.hpp"
#include "support/catch.hpp"
#include "tutti/error.hpp"

using namespace tutti;

TEST_CASE("each instruction set can be forced, and the best one is used otherwise") {
  const std::vector<std::string_view> names = simd::simd_targets();
  REQUIRE_FALSE(names.empty());
  CHECK(simd::simd_target() == names.front());
  for (const std::string_view name : names) {
    simd::force_simd_target(name);
    CHECK(simd::simd_target() == name);
    CHECK(simd::simd_targets() == names);  // the list does not depend on the selection
  }
  simd::force_simd_target("");
  CHECK(simd::simd_target() == names.front());
  CHECK_THROWS_WITH(simd::force_simd_target("AVX17"), ContainsSubstring("'AVX17' is not available") &&
                                                          ContainsSubstring(std::string(names.front())));
  CHECK(simd::simd_target() == names.front());
}
