#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "codecs/loops/select_many.cpp"
#include "codecs/loops/select_many.hpp"

#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include <hwy/highway.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <utility>

#include "codecs/arithmetic/numbers.hpp"
#include "codecs/loops/set_bits.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::codecs::loops::HWY_NAMESPACE {
namespace {

namespace hn = hwy::HWY_NAMESPACE;

using Ints = hn::ScalableTag<std::int32_t>;
using Floats = hn::RebindToFloat<Ints>;
constexpr std::size_t lanes = hn::MaxLanes(Ints());

/// Vectorized key_of(value) >= threshold. `below` is the threshold minus one.
HWY_INLINE hn::Mask<Ints> reaches(hn::Vec<Floats> values, hn::Vec<Ints> below) {
  return hn::Gt(hn::BitCast(Ints(), hn::Abs(values)), below);
}

/// Moves the lanes of the mask to the front. Without AVX-512, the Compress of Highway 1.0 would copy a table
/// in every call.
HWY_INLINE hn::Vec<Ints> compress(hn::Vec<Ints> values, hn::Mask<Ints> mask) {
  const Ints d;
  if constexpr (lanes > 8 || lanes == 1) {
    return hn::Compress(values, mask);
  } else {
    std::uint8_t bits = 0;
    hn::StoreMaskBits(d, mask, &bits);
    const auto order = hn::LoadU(hn::RebindToUnsigned<Ints>(), set_bits[bits].data());
    return hn::TableLookupLanes(values, hn::IndicesFromVec(d, hn::BitCast(d, order)));
  }
}

/// A threshold, and the number of values that reach it.
struct Probe {
  Key key = 0;  ///< 0 if there is no such probe yet
  std::size_t count = 0;
};

Probe probe_at(std::span<const float> values, Key threshold) {
  const Ints d;
  const auto below = hn::Set(d, static_cast<std::int32_t>(threshold) - 1);
  const auto minus_one_at = [&](std::size_t i) HWY_ATTR {
    return hn::VecFromMask(d, reaches(hn::LoadU(Floats(), values.data() + i), below));
  };
  auto counts = hn::Zero(d);
  std::size_t i = 0;
  for (; i + 4 * lanes <= values.size(); i += 4 * lanes) {
    const auto first = hn::Add(minus_one_at(i), minus_one_at(i + lanes));
    const auto second = hn::Add(minus_one_at(i + 2 * lanes), minus_one_at(i + 3 * lanes));
    counts = hn::Sub(counts, hn::Add(first, second));
  }
  auto count = static_cast<std::size_t>(hn::GetLane(hn::SumOfLanes(d, counts)));
  for (; i < values.size(); ++i) count += key_of(values[i]) >= threshold ? 1U : 0U;
  return {threshold, count};
}

/// Returns a threshold that exactly `want` values reach, or else the highest one that more reach, or else
/// min_key. Keys are nearly logarithms, so counts fall smoothly with them, and interpolation needs few
/// passes.
Probe find_threshold(std::span<const float> values, std::size_t want, Key guess) {
  constexpr double octave = 0x1p23;
  constexpr unsigned trusted_passes = 6;
  Probe low;
  Probe high;
  double stride = 0;
  for (unsigned pass = 0;; ++pass) {
    const Probe probe = probe_at(values, guess);
    const bool is_low = probe.count >= want;
    if (probe.count == want || guess == (is_low ? infinity_key : min_key)) return probe;
    (is_low ? low : high) = probe;
    if (low.key == 0 || high.key == 0) {
      // The count typically falls to a quarter within an octave.
      const double ratio = (static_cast<double>(probe.count) + 0.5) / static_cast<double>(want);
      stride = std::max(2 * stride, octave / 2 * std::abs(std::log2(ratio)) + 0x1p10);
      guess =
          static_cast<Key>(std::clamp<double>(guess + (is_low ? stride : -stride), min_key, infinity_key));
      continue;
    }
    if (high.key - low.key == 1) return low;
    // Many equal values defeat the interpolation. Bisection in every other pass then limits the passes.
    const double part =
        pass >= trusted_passes && pass % 2 == 0
            ? 0.5
            : static_cast<double>(low.count - want) / static_cast<double>(low.count - high.count);
    guess = std::clamp(low.key + static_cast<Key>(part * (high.key - low.key)), low.key + 1, high.key - 1);
  }
}

}  // namespace

void select_many_here(std::span<const float> in, std::span<float> values, std::size_t want, Key guess,
                      SparseValues& entries) {
  const Ints d;
  const Floats floats;
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = in[i] + values[i];
  const Probe cut = find_threshold(values, want, std::clamp(guess, min_key, infinity_key));
  // Each store below writes a whole vector.
  entries.index.resize(cut.count + lanes);
  entries.value.resize(cut.count + lanes);
  std::uint32_t* HWY_RESTRICT const indices = entries.index.data();
  float* HWY_RESTRICT const taken = entries.value.data();
  const auto below = hn::Set(d, static_cast<std::int32_t>(cut.key) - 1);
  std::size_t i = 0;
  std::size_t found = 0;
  for (auto places = hn::Iota(d, 0); i + lanes <= values.size(); i += lanes) {
    const auto loaded = hn::LoadU(floats, values.data() + i);
    const auto bits = hn::BitCast(d, loaded);
    const auto mask = reaches(loaded, below);
    const auto selected_places = compress(places, mask);
    const auto selected_bits = compress(bits, mask);
    hn::StoreU(selected_places, d, reinterpret_cast<std::int32_t*>(indices + found));
    hn::StoreU(hn::BitCast(floats, selected_bits), floats, taken + found);
    hn::StoreU(hn::BitCast(floats, hn::IfThenZeroElse(mask, bits)), floats, values.data() + i);
    found += hn::CountTrue(d, mask);
    places = hn::Add(places, hn::Set(d, lanes));
  }
  for (; i < values.size(); ++i) {
    if (key_of(values[i]) < cut.key) continue;
    indices[found] = static_cast<std::uint32_t>(i);
    taken[found++] = std::exchange(values[i], 0.0F);
  }
  for (std::size_t j = 0; j < found; ++j) taken[j] = canonical(taken[j]);
  entries.index.resize(found);
  entries.value.resize(found);
}

}  // namespace tutti::codecs::loops::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::codecs::loops {

HWY_EXPORT(select_many_here);

void select_many(std::span<const float> in, std::span<float> values, std::size_t want, Key guess,
                 SparseValues& entries) {
  HWY_DYNAMIC_DISPATCH(select_many_here)(in, values, want, guess, entries);
}

}  // namespace tutti::codecs::loops
#endif
