#include <limits>
#include <vector>

#include "simd/simd.hpp"
#include "support/catch.hpp"

using namespace tutti;

TEST_CASE("all_finite() finds an infinity or a NaN at every position, with every instruction set") {
  using Limits = std::numeric_limits<float>;
  for (const auto target : simd::simd_targets()) {
    simd::force_simd_target(target);
    for (const std::size_t count : {0UL, 1UL, 32UL, 71UL}) {
      CAPTURE(target, count);
      std::vector values(count, Limits::lowest());
      CHECK(simd::all_finite(values));
      for (float& value : values) {
        for (const float bad : {Limits::infinity(), -Limits::infinity(), Limits::quiet_NaN()}) {
          value = bad;
          CHECK(!simd::all_finite(values));
        }
        value = Limits::max();
      }
    }
  }
  simd::force_simd_target("");
}
