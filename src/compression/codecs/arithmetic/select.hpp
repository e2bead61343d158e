#pragma once

#include <array>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include "base/bits.hpp"
#include "simd/arithmetic/half.hpp"

/// Selection and rounding of values in sparse codecs, for one value at a time. It specifies what SIMD loops
/// and GPU kernels compute.
namespace tutti::codecs {

using simd::from_bfloat16;
using simd::to_bfloat16;

/// The magnitude of a float as an integer with the same order: the float's bits without the sign. NaN is
/// larger than infinity.
using Key = std::uint32_t;
inline constexpr Key infinity_key = 0x7F800000U;
/// Smallest key that is ever sent; zeros never are.
inline constexpr Key min_key = 1;

/// Returns the key of a value.
TUTTI_HD inline Key key_of(float value) noexcept {
  return std::bit_cast<std::uint32_t>(value) & 0x7FFFFFFFU;
}

/// The signs of the values that are sent.
enum class SignFilter : std::uint8_t { both, positive, negative };

/// Values pass if they have the sign `side` and a key of at least `threshold`, which is from min_key to
/// infinity_key. NaN and infinity pass whatever their sign, so that they are always reported.
struct Threshold {
  Key threshold = min_key;
  SignFilter side = SignFilter::both;
};

/// Returns whether a value passes.
TUTTI_HD inline bool passes(float value, Threshold cut) noexcept {
  const Key key = key_of(value);
  if (key < cut.threshold) return false;
  const bool negative = std::bit_cast<std::uint32_t>(value) != key;
  return cut.side == SignFilter::both || key >= infinity_key ||
         negative == (cut.side == SignFilter::negative);
}

/// Returns the value, or the single NaN that encodings use. Instruction sets produce different NaNs.
TUTTI_HD inline float canonical(float value) noexcept {
  return key_of(value) > infinity_key ? std::bit_cast<float>(0x7FC00000U) : value;
}

/// Returns the residual of `value` after `sent` was sent in its place. It is 0 if either is NaN or infinite,
/// since that would otherwise be sent at every later step.
TUTTI_HD inline float residual_after(float value, float sent) noexcept {
  return key_of(value) >= infinity_key || key_of(sent) >= infinity_key ? 0.0F : value - sent;
}

/// Returns ceil(density · count), but at least 1 unless `count` is 0. The product is reduced by one part in
/// 10^12, so that 0.07 · 100 gives 7 despite rounding.
TUTTI_HD inline std::uint64_t selected_count(double density, std::uint64_t count) noexcept {
  const double exact = density * static_cast<double>(count) * (1 - 1e-12);
  auto whole = static_cast<std::uint64_t>(exact);
  if (static_cast<double>(whole) < exact) ++whole;
  if (whole == 0 && count > 0) return 1;
  return whole < count ? whole : count;
}

/// Number of elements that are searched at a time. Whether too many values pass is checked after each of
/// these runs.
inline constexpr std::uint32_t search_chunk = 4096;

/// Returns how many values to keep if too many passed among the first `seen` of `count` elements, and `want`
/// are wanted in all. It is at least an eighth of `want`, since the first elements may differ from the
/// others.
TUTTI_HD inline std::uint32_t target_so_far(std::uint64_t want, std::uint64_t seen,
                                            std::uint64_t count) noexcept {
  const double part = static_cast<double>(seen) / static_cast<double>(count);
  const double exact = static_cast<double>(want) * (part < 0.125 ? 0.125 : part);
  const auto whole = static_cast<std::uint32_t>(exact);
  return static_cast<double>(whole) < exact ? whole + 1 : whole;
}

/// Returns the threshold for the next encoding, after `taken` values passed where `want` were wanted. It is
/// lower by 1.5 to 3 % if fewer than two thirds passed. If too many pass, the search itself raises it.
TUTTI_HD inline Key next_threshold(Key threshold, std::uint64_t taken, std::uint64_t want) noexcept {
  constexpr Key nudge = 1U << 18U;
  if (3 * taken >= 2 * want) return threshold;
  return (threshold < nudge + min_key ? nudge + min_key : threshold) - nudge;
}

/// A sample of elements: first, first + stride, first + 2·stride and so on.
struct Sampling {
  std::uint64_t first = 0;
  std::uint64_t stride = 1;

  /// Returns the number of sampled elements among `count`.
  TUTTI_HD std::uint64_t size(std::uint64_t count) const noexcept {
    return first < count ? (count - first + stride - 1) / stride : 0;
  }
};

/// Returns a sample of about `wanted` of `count` elements, rarely fewer. `draw` selects the first element.
///
/// The stride is odd, so that it does not follow the columns of a matrix. As in the code of DGC, a long one
/// is 32m + 1.
TUTTI_HD inline Sampling sample(std::uint64_t count, std::uint64_t wanted, std::uint32_t draw) noexcept {
  const std::uint64_t max_stride = wanted > 0 && count > wanted ? count / wanted : 1;
  const std::uint64_t stride =
      max_stride > 32 ? (max_stride - 1) / 32 * 32 + 1 : (max_stride - 1) / 2 * 2 + 1;
  return {.first = draw % stride, .stride = stride};
}

/// The range from which one random element is drawn. Elements are divided into as many ranges as there are
/// entries, whose sizes differ by at most one.
struct SampleRange {
  std::uint64_t first;
  std::uint64_t size;

  /// Returns the element that a random number of 32 bits selects.
  TUTTI_HD std::uint64_t drawn(std::uint32_t draw) const noexcept {
    // 32 bits suffice, since a slice has fewer than 2^32 elements.
    return first + ((size * draw) >> 32U);
  }
};

/// Returns the range of entry `entry` of `entries` among `count` elements.
TUTTI_HD inline SampleRange sample_range(std::uint64_t entry, std::uint64_t entries,
                                         std::uint64_t count) noexcept {
  const std::uint64_t base = count / entries;
  const std::uint64_t longer = count % entries;
  const std::uint64_t before = entry < longer ? entry : longer;
  return {.first = entry * base + before, .size = base + (entry < longer ? 1U : 0U)};
}

// ---- Deep Gradient Compression: momentum correction, warm-up and clipping

/// Returns the new momentum of an element. Both products and their sum are rounded separately. NaN has a
/// single form, since it may stay in the state.
TUTTI_HD inline float dgc_momentum(float momentum, float gradient, float beta, float scale) noexcept {
  const float kept = beta * momentum;
  const float added = scale * gradient;
  return canonical(kept + added);
}

/// Returns the fraction of elements to send in this step. During warm-up it decreases in four stages.
inline double dgc_density(double density, std::uint64_t step, std::uint64_t warmup) noexcept {
  if (step >= warmup) return density;
  constexpr std::array<double, 4> stages{0.25, 0.063, 0.015, 0.004};
  const double stage = stages[static_cast<std::size_t>(4 * step / warmup)];
  return stage > density ? stage : density;
}

/// Returns the factor for a gradient that limits the norm of the mean of `ranks` independent gradients to
/// `clip`. If `norm` is NaN or infinite the factor is 1, so that the sent values show it.
TUTTI_HD inline float dgc_scale(double norm, double clip, std::uint64_t ranks) noexcept {
  const double limit = clip / std::sqrt(static_cast<double>(ranks));
  const bool finite = norm <= 1.7e308;
  return clip > 0 && finite && norm > limit ? static_cast<float>(limit / norm) : 1.0F;
}

/// Constants that fix the order in which the squares of a gradient are added, in fp64, where each square is
/// exact.
///
/// Value i of a chunk of 2048 values is added to partial sum i mod 128, and pairwise_sum() adds these up. The
/// result of chunk j is added to total j mod 512. At the end, pairwise_sum() adds up the totals.
inline constexpr std::size_t squares_chunk = 2048;
inline constexpr std::size_t squares_sums = 128;
inline constexpr std::size_t squares_totals = 512;

// ---- Thresholds that RedSync tries. There are eight at a time, since one pass over the values counts eight.

/// Returns the thresholds of trimmed top-k, in descending order: mean + r · (largest - mean) for r = 0.8,
/// 0.6, 0.4, 0.2 and 0. The last three accept every nonzero value.
TUTTI_HD inline std::array<Key, 8> trimmed_thresholds(double mean, Key largest) noexcept {
  std::array<Key, 8> keys{};
  const auto peak = static_cast<double>(std::bit_cast<float>(largest));
  for (std::size_t i = 0; i < keys.size(); ++i) {
    const double r = 0.8 - 0.2 * static_cast<double>(i);
    const Key key = i < 5 ? key_of(static_cast<float>(mean + (i < 4 ? r : 0.0) * (peak - mean))) : min_key;
    keys[i] = key < min_key ? min_key : key < infinity_key ? key : infinity_key;
  }
  return keys;
}

/// An interval of keys during a bisection. At least the wanted number of values reach `low`; too few reach
/// `high`.
struct Interval {
  Key low;
  Key high;
};

/// Returns eight thresholds that divide an interval into nine equal parts. Keys are nearly logarithms of the
/// values, so that one outlier does not make the search long.
TUTTI_HD inline std::array<Key, 8> inner_thresholds(Interval interval) noexcept {
  std::array<Key, 8> keys{};
  const std::uint64_t width = interval.high - interval.low;
  for (std::size_t i = 0; i < keys.size(); ++i)
    keys[i] = interval.low + static_cast<Key>(width * (i + 1) / 9);
  return keys;
}

}  // namespace tutti::codecs
