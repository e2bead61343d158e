#pragma once

#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include "base/bits.hpp"

/// Bit patterns, rounding and sums in a fixed order, for all codecs. CPUs and GPUs produce the same bits.
namespace tutti::codecs {

using base::bits_of;
using base::float_of;

inline constexpr std::uint32_t magnitude_bits = 0x7FFFFFFFU;  ///< mask of all bits but the sign
inline constexpr std::uint32_t infinity_bits = 0x7F800000U;
inline constexpr std::uint32_t quiet_nan_bits = 0x7FC00000U;  ///< the only NaN that encodings contain

/// 1.5 · 2^23. Adding it to a small float rounds to an integer, whose two's complement is then in the lowest
/// bits.
inline constexpr float rounding_magic = 12582912.0F;
inline constexpr std::uint32_t rounding_magic_bits = 0x4B400000U;

/// Returns the integer nearest to `x`, ties to even, and never -0. |x| must be below 2^22.
TUTTI_HD inline float round_to_nearest(float x) noexcept {
  return (x + rounding_magic) - rounding_magic;
}

/// Converts a random number to a float in [0, 1), exactly.
TUTTI_HD inline float uniform_float(std::uint32_t draw) noexcept {
  return static_cast<float>(static_cast<std::int32_t>(draw >> 8U)) * 0x1p-24F;
}

/// Rounds `x` down or up. The probability of rounding up is the fractional part, so that the expected value
/// is `x`. An integer does not change.
TUTTI_HD inline float round_stochastically(float x, std::uint32_t draw) noexcept {
  const float below = std::floor(x);
  return below + (uniform_float(draw) < x - below ? 1.0F : 0.0F);
}

/// Returns the sum of an array whose size is a power of two, by repeatedly adding its upper half to its lower
/// half. `sums` is overwritten.
///
/// The order is fixed, and equal to that of SIMD lanes and GPU warps, so that all produce the same bits.
template <class T, std::size_t size>
TUTTI_HD inline T pairwise_sum(std::array<T, size>& sums) noexcept {
  for (std::size_t half = size / 2; half > 0; half /= 2) {
    for (std::size_t i = 0; i < half; ++i) sums[i] += sums[i + half];
  }
  return sums[0];
}

}  // namespace tutti::codecs
