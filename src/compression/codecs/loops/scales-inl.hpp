// Vectorized versions of the scales in arithmetic/block.hpp, with the same bits. Compiled once for each
// instruction set.
#if defined(TUTTI_COMPRESS_SCALES_INL) == defined(HWY_TARGET_TOGGLE)
#ifdef TUTTI_COMPRESS_SCALES_INL
#undef TUTTI_COMPRESS_SCALES_INL
#else
#define TUTTI_COMPRESS_SCALES_INL
#endif

#include <hwy/highway.h>

#include <array>
#include <cstddef>
#include <cstdint>

#include "codecs/arithmetic/block.hpp"
#include "codecs/loops/codes-inl.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::codecs::HWY_NAMESPACE {

/// Reads the values of a block. With error feedback, the first pass adds the residual to the gradient and
/// stores the result in `sums`, which later passes read.
///
/// `padded` is the number of values to read, a multiple of 64; those beyond `count` are zeros.
template <bool feedback>
struct Values {
  const float* HWY_RESTRICT in;
  const float* HWY_RESTRICT residual;
  float* HWY_RESTRICT sums;
  std::size_t padded;
  std::size_t count;

  /// Returns the vector at element `i` in the first pass.
  HWY_INLINE F first(std::size_t i) const {
    const Floats d;
    F value = hn::LoadU(d, in + i);
    if constexpr (feedback) {
      value = hn::Add(value, hn::LoadU(d, residual + i));
      hn::StoreU(value, d, sums + i);
    }
    return value;
  }

  /// Returns the values for later passes.
  HWY_INLINE const float* again() const { return feedback ? sums : in; }
};

/// Returns the largest magnitude, as bits.
template <bool feedback>
HWY_INLINE std::uint32_t largest_of(const Values<feedback>& values) {
  const Signed s;
  const std::size_t lanes = hn::Lanes(s);
  const auto mask = hn::Set(s, static_cast<std::int32_t>(magnitude_bits));
  auto running_max = hn::Zero(s);
  auto other = hn::Zero(s);
  for (std::size_t i = 0; i < values.padded; i += 2 * lanes) {
    running_max = hn::Max(running_max, hn::And(hn::BitCast(s, values.first(i)), mask));
    other = hn::Max(other, hn::And(hn::BitCast(s, values.first(i + lanes)), mask));
  }
  return static_cast<std::uint32_t>(hn::GetLane(hn::MaxOfLanes(s, hn::Max(running_max, other))));
}

/// Vectorized OrderedSum: its 32 lanes are spread over several vectors.
class OrderedSums {
 public:
  static constexpr std::size_t vectors = OrderedSum::lanes / hn::MaxLanes(Floats());

  HWY_INLINE OrderedSums() {
    for (F& sum : sums_) sum = hn::Zero(Floats());
  }

  HWY_INLINE void add(std::size_t vector, F value) { sums_[vector] = hn::Add(sums_[vector], value); }

  HWY_INLINE float total() const {
    const Floats d;
    F sums[vectors];
    for (std::size_t i = 0; i < vectors; ++i) sums[i] = sums_[i];
    for (std::size_t half = vectors / 2; half > 0; half /= 2) {
      for (std::size_t i = 0; i < half; ++i) sums[i] = hn::Add(sums[i], sums[i + half]);
    }
    alignas(64) float left[hn::MaxLanes(Floats())];
    hn::Store(sums[0], d, left);
    for (std::size_t half = hn::MaxLanes(d) / 2; half > 0; half /= 2) {
      for (std::size_t i = 0; i < half; ++i) left[i] += left[i + half];
    }
    return left[0];
  }

 private:
  F sums_[vectors];
};

/// Returns the sum of all vectors of(i), where i is the element of the first lane, in the order of
/// OrderedSum.
template <class Of>
HWY_INLINE float ordered_sum(std::size_t padded, const Of& of) {
  OrderedSums sums;
  for (std::size_t i = 0; i < padded; i += OrderedSum::lanes) {
    for (std::size_t v = 0; v < OrderedSums::vectors; ++v) sums.add(v, of(i + v * hn::MaxLanes(Floats())));
  }
  return sums.total();
}

/// The scale of int8, int4 and fp8, see block_scale().
struct LargestScale {
  float levels;

  template <bool feedback>
  HWY_INLINE BlockScale of(const Values<feedback>& values) const {
    return block_scale(largest_of(values), levels);
  }
};

/// The scale of qsgd, see norm_scale().
struct NormScale {
  float levels;

  template <bool feedback>
  HWY_INLINE BlockScale of(const Values<feedback>& values) const {
    const std::uint32_t largest = largest_of(values);
    return norm_scale(largest, squares(values.again(), values.padded, block_scale(largest, 1.0F).reciprocal),
                      levels);
  }

  static HWY_INLINE float squares(const float* HWY_RESTRICT from, std::size_t padded, float factor) {
    const Floats d;
    const F reciprocal = hn::Set(d, factor);
    return ordered_sum(padded, [&](std::size_t i) HWY_ATTR {
      const F unit = hn::Mul(hn::LoadU(d, from + i), reciprocal);
      return hn::Mul(unit, unit);
    });
  }
};

/// Returns half the mean magnitude.
template <bool feedback>
HWY_INLINE float half_mean_of(const Values<feedback>& values) {
  const F factor = hn::Set(Floats(), half_mean_factor(values.count));
  return ordered_sum(values.padded,
                     [&](std::size_t i) HWY_ATTR { return hn::Mul(hn::Abs(values.first(i)), factor); });
}

/// The scale of onebit, see mean_scale(). The reciprocal is unused.
struct MeanScale {
  template <bool feedback>
  HWY_INLINE BlockScale of(const Values<feedback>& values) const {
    return {mean_scale(half_mean_of(values)), 0.0F};
  }
};

/// The scale of ternary, see ternary_scale().
struct TernaryScale {
  template <bool feedback>
  HWY_INLINE BlockScale of(const Values<feedback>& values) const {
    const float reciprocal = ternary_reciprocal(half_mean_of(values));
    if (is_nan_scale(reciprocal)) return {reciprocal, reciprocal};
    const Floats d;
    const F by = hn::Set(d, reciprocal);
    const F factor = hn::Set(d, half_mean_factor(values.count));
    const F half = hn::Set(d, 0.5F);
    const float* HWY_RESTRICT from = values.again();
    F above = hn::Zero(d);  // integers, so any order gives the same sum
    const float sum = ordered_sum(values.padded, [&](std::size_t i) HWY_ATTR {
      const F value = hn::LoadU(d, from + i);
      const auto sent = hn::Gt(hn::Abs(hn::Mul(value, by)), half);
      above = hn::Add(above, hn::IfThenElseZero(sent, hn::Set(d, 1.0F)));
      return hn::IfThenElseZero(sent, hn::Mul(hn::Abs(value), factor));
    });
    return {ternary_scale(sum, hn::GetLane(hn::SumOfLanes(d, above)), values.count), reciprocal};
  }
};

}  // namespace tutti::codecs::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#endif
