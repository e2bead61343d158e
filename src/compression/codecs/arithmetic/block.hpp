#pragma once

#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include "base/bits.hpp"
#include "codecs/arithmetic/numbers.hpp"

/// Arithmetic of codecs that scale values by block, for one value and one block. It specifies what SIMD loops
/// and GPU kernels compute.
///
/// A code is stored in one byte; codes with fewer than 8 bits are sign-extended, and packed afterwards.
namespace tutti::codecs {

/// Formats of the codes of block codecs. The format determines the scale of a block.
///
/// int8, int4, fp8 and stochastic ternary use the largest magnitude; ternary with rounding to nearest and
/// onebit use the mean magnitude. qsgd8 and qsgd4 use the Euclidean norm.
enum class BlockFormat : std::uint8_t { int8, int4, fp8, ternary, onebit, qsgd8, qsgd4 };

/// Returns the number of bits of a code.
TUTTI_HD constexpr std::size_t bits_in(BlockFormat format) {
  switch (format) {
    case BlockFormat::int8:
    case BlockFormat::fp8:
    case BlockFormat::qsgd8: return 8;
    case BlockFormat::int4:
    case BlockFormat::qsgd4: return 4;
    case BlockFormat::ternary: return 2;
    case BlockFormat::onebit: return 1;
  }
  return 0;
}

/// Largest number of values in a block; the encoder has buffers of this size.
inline constexpr std::size_t max_block_size = 4096;

/// The scale of a block, and the factor for its values. The factor is stored since it is not always 1 /
/// scale.
struct BlockScale {
  float scale = 0;       ///< fp32 number that is sent; a value is its code times this
  float reciprocal = 0;  ///< factor for values before they are rounded to codes
};

/// Returns the scale of a block whose largest magnitude has the bits `largest`, for codes from -codes to
/// codes. Comparing bits makes NaN the largest, in any order of comparisons.
///
/// A block of zeros has scale 0; one with NaN or infinity has scale NaN. Scales are at least the smallest
/// normal number, since the reciprocal of a smaller one would overflow. Such a block loses at most half of
/// that number, 6e-39.
TUTTI_HD inline BlockScale block_scale(std::uint32_t largest, float codes) noexcept {
  if (largest >= infinity_bits) return {float_of(quiet_nan_bits), float_of(quiet_nan_bits)};
  if (largest == 0) return {0.0F, 0.0F};
  constexpr float min_scale = 0x1p-126F;
  const float exact = float_of(largest) / codes;
  const float raised = exact < min_scale ? min_scale : exact;
  // If the scale was rounded up, the largest code may be decoded as infinity.
  const bool beyond = bits_of(raised * codes) >= infinity_bits;
  const float scale = beyond ? float_of(bits_of(raised) - 1) : raised;
  return {scale, 1.0F / scale};
}

/// Returns whether a scale marks a block with NaN or infinity, which is decoded as NaN.
TUTTI_HD inline bool is_nan_scale(float scale) noexcept {
  return (bits_of(scale) & magnitude_bits) >= infinity_bits;
}

/// Codes that are integers from -levels to levels.
///
/// Values scaled by the largest magnitude are at most levels · (1 + 2^-22), so rounding to nearest needs no
/// limit. Other scales and stochastic rounding need one.
template <int levels>
struct IntegerCode {
  static constexpr float largest = static_cast<float>(levels);

  /// Rounds to nearest, without a limit.
  TUTTI_HD static std::uint8_t nearest(float scaled) noexcept { return code(round_to_nearest(scaled)); }

  /// Rounds to nearest after limiting the value to the range of codes.
  TUTTI_HD static std::uint8_t limited(float scaled) noexcept {
    return nearest(scaled > largest ? largest : scaled < -largest ? -largest : scaled);
  }

  /// Rounds up or down at random, so that the expected value is exact.
  TUTTI_HD static std::uint8_t stochastic(float scaled, std::uint32_t draw) noexcept {
    const float limited = scaled > largest ? largest : scaled < -largest ? -largest : scaled;
    return code(round_stochastically(limited, draw));
  }

  /// Returns the scaled value that a code stands for.
  TUTTI_HD static float value(std::uint8_t code) noexcept {
    return static_cast<float>(static_cast<std::int8_t>(code));
  }

 private:
  TUTTI_HD static std::uint8_t code(float whole) noexcept {
    return static_cast<std::uint8_t>(static_cast<std::int8_t>(whole));
  }
};

/// Codes in fp8 e4m3 of the Open Compute Project's 8-bit floating point specification (OFP8 1.0). It has a
/// sign, 4 exponent bits with bias 7, 3 mantissa bits and subnormal numbers. It has no infinity; NaN is 0x7F
/// or 0xFF, and the largest number is 448.
///
/// Each number is a multiple of an eighth of the power of two below it, or of 2^-9 if that is more. The
/// magnitude is therefore rounded as an integer in these units, and the sign is kept.
struct Float8Code {
  static constexpr float largest = 448.0F;

  TUTTI_HD static std::uint8_t nearest(float scaled) noexcept {
    const Parts parts = parts_of(scaled);
    return code(parts, round_to_nearest(parts.eighths));
  }

  TUTTI_HD static std::uint8_t stochastic(float scaled, std::uint32_t draw) noexcept {
    const float limited = scaled > largest ? largest : scaled < -largest ? -largest : scaled;
    const Parts parts = parts_of(limited);
    return code(parts, round_stochastically(parts.eighths, draw));
  }

  TUTTI_HD static float value(std::uint8_t code) noexcept {
    const std::uint32_t magnitude = code & 0x7FU;
    if (magnitude == 0x7FU) return float_of(quiet_nan_bits);
    const float positive = magnitude < 8 ? static_cast<float>(magnitude) * 0x1p-9F
                                         : float_of((magnitude << 20U) + (120U << 23U));
    return float_of(bits_of(positive) | (code & 0x80U) << 24U);
  }

 private:
  /// A value as a sign, a power of two, and a magnitude in eighths of that.
  struct Parts {
    std::uint32_t sign;   ///< sign, as bit 7
    std::uint32_t power;  ///< power of two that is not above the magnitude, as the exponent bits of a float
    float eighths;        ///< magnitude in eighths of that power, below 16
  };

  TUTTI_HD static Parts parts_of(float scaled) noexcept {
    const std::uint32_t bits = bits_of(scaled);
    const float magnitude = float_of(bits & magnitude_bits);
    const std::uint32_t power = bits_of(magnitude < 0x1p-6F ? 0x1p-6F : magnitude) & infinity_bits;
    return {bits >> 31U << 7U, power, magnitude * float_of((257U << 23U) - power)};
  }

  /// Combines the parts to a code. A magnitude that was rounded up to 16 eighths becomes 8 eighths of the
  /// next power without a special case.
  TUTTI_HD static std::uint8_t code(const Parts& parts, float whole) noexcept {
    const std::uint32_t magnitude = (parts.power >> 20U) - 968U + static_cast<std::uint32_t>(whole);
    return static_cast<std::uint8_t>(parts.sign | magnitude);
  }
};

/// Packs two 4-bit codes into a byte, the first in the lower half.
TUTTI_HD constexpr std::uint8_t pack_halves(std::uint8_t first, std::uint8_t second) noexcept {
  return static_cast<std::uint8_t>((first & 0x0FU) | (second & 0x0FU) << 4U);
}

/// Returns the first or second 4-bit code of a byte, sign-extended.
TUTTI_HD constexpr std::uint8_t unpack_half(std::uint8_t packed, bool second) noexcept {
  const unsigned half = second ? packed >> 4U : packed & 0x0FU;
  return static_cast<std::uint8_t>((half ^ 8U) - 8U);
}

/// Packs four 2-bit codes into a byte, the first in the lowest bits.
TUTTI_HD constexpr std::uint8_t pack_quarters(std::uint8_t a, std::uint8_t b, std::uint8_t c,
                                              std::uint8_t d) noexcept {
  return static_cast<std::uint8_t>((a & 3U) | (b & 3U) << 2U | (c & 3U) << 4U | (d & 3U) << 6U);
}

/// Returns one of the four 2-bit codes of a byte, sign-extended. `quarter` is 0 to 3. The encoder only writes
/// -1, 0 and 1.
TUTTI_HD constexpr std::uint8_t unpack_quarter(std::uint8_t packed, unsigned quarter) noexcept {
  return static_cast<std::uint8_t>((((packed >> 2 * quarter) & 3U) ^ 2U) - 2U);
}

/// Returns the value of a 1-bit code: the scale, negated if `sign` is 1.
TUTTI_HD inline float signed_scale(float scale, unsigned sign) noexcept {
  return float_of(bits_of(scale) ^ static_cast<std::uint32_t>(sign) << 31U);
}

/// Returns the bytes that the scales of `count` values occupy at the start of an encoding: one fp32 for each
/// block, and zeros up to a multiple of 16. If the message is aligned to 16 bytes, so are the codes of every
/// block.
TUTTI_HD constexpr std::size_t block_scale_bytes(std::size_t count, std::size_t block) noexcept {
  return ((count + block - 1) / block * sizeof(float) + 15) / 16 * 16;
}

// ---- Scales that are means or norms. They fix the order of additions, so that SIMD loops of every vector
// length and GPU warps produce the same bits.

/// Adds floats in a fixed order. Value i is added to lane i mod 32; at the end the upper half of the lanes is
/// repeatedly added to the lower half. Trailing zeros do not change the result.
class OrderedSum {
 public:
  static constexpr std::size_t lanes = 32;

  TUTTI_HD constexpr void add(std::size_t i, float value) noexcept { lanes_[i % lanes] += value; }

  TUTTI_HD float total() const noexcept {
    std::array<float, lanes> left = lanes_;
    return pairwise_sum(left);
  }

 private:
  std::array<float, lanes> lanes_{};
};

/// The largest finite float.
inline constexpr float max_float = 3.40282347e+38F;

/// Returns the factor for magnitudes whose sum is then half their mean. With this factor the sum of finite
/// values cannot overflow.
TUTTI_HD inline float half_mean_factor(std::size_t count) noexcept {
  return 0.5F / static_cast<float>(count);
}

/// Returns the mean magnitude from half of it. It is finite for finite values, and NaN if the block has NaN
/// or infinity.
TUTTI_HD inline float mean_scale(float half_mean) noexcept {
  if (!(half_mean <= max_float)) return float_of(quiet_nan_bits);
  const float mean = 2.0F * half_mean;
  return mean > max_float ? max_float : mean;
}

/// Returns the factor for the values of a ternary block, after which those above 0.7 times the mean magnitude
/// exceed 0.5. Source: Li, Zhang, Liu, Ternary weight networks, 2016, section 2.2. It is 0 if the mean is
/// below 2^-100, so that nothing is sent.
TUTTI_HD inline float ternary_reciprocal(float half_mean) noexcept {
  if (!(half_mean <= max_float)) return float_of(quiet_nan_bits);
  return half_mean < 0x1p-101F ? 0.0F : 0.5F / (1.4F * half_mean);
}

/// Returns the mean magnitude of the `above` values that are sent, which is the scale of a ternary block.
/// `half` is the sum of their magnitudes times half_mean_factor().
TUTTI_HD inline float ternary_scale(float half, float above, std::size_t count) noexcept {
  if (above == 0.0F) return 0.0F;
  const float mean = half / above * (2.0F * static_cast<float>(count));
  return mean > max_float ? max_float : mean;
}

/// Returns the Euclidean norm divided by `levels`, as the scale of a block. `squares` is the sum of squares
/// of the values divided by the largest magnitude.
TUTTI_HD inline BlockScale norm_scale(std::uint32_t largest, float squares, float levels) noexcept {
  const BlockScale unit = block_scale(largest, 1.0F);
  if (is_nan_scale(unit.scale) || unit.scale == 0.0F) return unit;
  const float steps = std::sqrt(squares) / levels;
  const float max_scale = max_float / levels;
  const float step = unit.scale * steps > max_scale ? max_scale : unit.scale * steps;
  const float min_scale = 0x1p-126F;
  const float scale = step < min_scale ? min_scale : step;
  return {scale, 1.0F / scale};
}

}  // namespace tutti::codecs
