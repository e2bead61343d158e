#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "simd/loops/finite.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#include "simd/simd.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// Without the sign, the bits of infinity and NaN are larger than those of any finite value. The compiler
/// vectorizes the inner loop, whose maxima do not wait for each other.
bool all_finite_here(const float* values, std::size_t count) {
  const auto magnitude = [&](std::size_t i) { return std::bit_cast<std::int32_t>(values[i]) & 0x7FFFFFFF; };
  std::array<std::int32_t, 32> largest{};
  std::size_t i = 0;
  for (; i + largest.size() <= count; i += largest.size()) {
    for (std::size_t lane = 0; lane < largest.size(); ++lane)
      largest[lane] = std::max(largest[lane], magnitude(i + lane));
  }
  for (; i < count; ++i) largest[0] = std::max(largest[0], magnitude(i));
  return std::ranges::max(largest) < 0x7F800000;
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::simd {

HWY_EXPORT(all_finite_here);

bool all_finite(std::span<const float> values) {
  return HWY_DYNAMIC_DISPATCH(all_finite_here)(values.data(), values.size());
}

}  // namespace tutti::simd
#endif
