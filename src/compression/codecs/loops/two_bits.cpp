#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "codecs/loops/two_bits.cpp"
#include "codecs/loops/two_bits.hpp"

#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "codecs/arithmetic/numbers.hpp"
#include "codecs/loops/set_bits.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::codecs::loops::HWY_NAMESPACE {
namespace {

namespace hn = hwy::HWY_NAMESPACE;

/// Entries are processed in batches, with a short loop for each step, so that most steps are vectorized.
constexpr unsigned batch = 256;

/// The encoding of a block, followed by room for the last access of eight bytes. The entries of a block have
/// at most two bits for each element, and so has its bit array.
using PaddedBytes = std::array<std::byte, unused_index / 2 + 32>;

/// Adds the magnitudes of a block's entries, with the result of the GPU kernel's order; see max_strips.
class Magnitudes {
 public:
  Magnitudes(unsigned size, const SparseValues& entries) : size_(size), entries_(entries) {
    Key smallest = infinity_key;
    Key largest = 0;
    for (const float value : entries.value) {
      smallest = std::min(smallest, key_of(value));
      largest = std::max(largest, key_of(value));
    }
    constexpr unsigned spare_bits = std::numeric_limits<double>::digits - std::numeric_limits<float>::digits;
    const Key spread = (largest >> 23U) - (std::min(smallest, largest) >> 23U);
    is_exact_ =
        largest < infinity_key && spread + static_cast<Key>(std::bit_width(entries.size())) <= spare_bits;
  }

  /// Returns the sum of those whose keys are from `low` to `high`.
  double sum(Key low, Key high) const { return is_exact_ ? in_any_order(low, high) : in_strips(low, high); }

 private:
  static HWY_INLINE double term(float value, Key low, Key high) {
    return magnitude_of(float_of(key_of(value) - low <= high - low ? key_of(value) : 0));
  }

  double in_any_order(Key low, Key high) const {
    const std::span<const float> values = entries_.value;
    const hn::ScalableTag<double> wide;
    const hn::Rebind<float, decltype(wide)> floats;
    const hn::RebindToSigned<decltype(floats)> ints;
    constexpr std::size_t lanes = hn::MaxLanes(wide);
    const auto terms = [&](std::size_t i) HWY_ATTR {
      const auto keys = hn::BitCast(ints, hn::Abs(hn::LoadU(floats, values.data() + i)));
      const auto is_outside = hn::Or(hn::Lt(keys, hn::Set(ints, static_cast<std::int32_t>(low))),
                                     hn::Gt(keys, hn::Set(ints, static_cast<std::int32_t>(high))));
      return hn::PromoteTo(wide, hn::BitCast(floats, hn::IfThenZeroElse(is_outside, keys)));
    };
    auto sums = hn::Zero(wide);
    std::size_t i = 0;
    for (; i + 2 * lanes <= values.size(); i += 2 * lanes)
      sums = hn::Add(sums, hn::Add(terms(i), terms(i + lanes)));
    double total = hn::GetLane(hn::SumOfLanes(wide, sums));
    for (; i < values.size(); ++i) total += term(values[i], low, high);
    return total;
  }

  double in_strips(Key low, Key high) const {
    const unsigned shift = strip_shift(size_);
    std::array<double, max_strips> sums{};
    for (std::size_t i = 0; i < entries_.size(); ++i)
      sums[entries_.index[i] >> shift] += term(entries_.value[i], low, high);
    for (unsigned strips = max_strips; strips > 1; strips /= 2) {
      for (std::size_t i = 0; i < strips / 2; ++i) sums[i] = sums[2 * i] + sums[2 * i + 1];
    }
    return sums[0];
  }

  unsigned size_;
  const SparseValues& entries_;
  bool is_exact_;  ///< whether the exponents are so close that no addition rounds
};

/// The two classes of a block's entries.
struct Classes {
  Key border;                           ///< the largest key of the small class
  std::array<std::uint16_t, 2> levels;  ///< the mean magnitudes of the small and the large class, in bf16
};

Classes find_classes(unsigned size, const SparseValues& entries) {
  const Magnitudes magnitudes(size, entries);
  const auto count = static_cast<unsigned>(entries.size());
  const double mean = mean_magnitude(magnitudes.sum(0, magnitude_bits), count);
  // If a value is not finite, none is above the mean. So the small magnitude is not finite, and shows it.
  Key border = std::isfinite(mean) ? key_of(static_cast<float>(mean)) : magnitude_bits;
  if (magnitude_of(float_of(border)) > mean) --border;
  unsigned large = 0;
  for (const float value : entries.value) large += key_of(value) > border ? 1U : 0U;
  const auto level = [&](Key low, Key high, unsigned members) HWY_ATTR {
    return to_bfloat16(static_cast<float>(members == 0 ? 0 : magnitudes.sum(low, high) / members));
  };
  return {border, {level(0, border, count - large), level(border + 1, magnitude_bits, large)}};
}

/// Writes consecutive fields, and zeros to up to eight bytes after them.
class FieldWriter {
 public:
  explicit FieldWriter(std::byte* out) : out_(out) {}

  /// `value` has at most 56 bits.
  HWY_INLINE void append(std::uint64_t value, unsigned bits) {
    pending_ |= value << used_;
    used_ += bits;
    base::store(out_, pending_);
    out_ += used_ / 8;
    pending_ >>= used_ / 8 * 8;
    used_ %= 8;
  }

 private:
  std::byte* out_;
  std::uint64_t pending_ = 0;
  unsigned used_ = 0;  ///< bits of `pending_`
};

/// Returns at least 56 bits from a position on.
HWY_INLINE std::uint64_t bits_at(const PaddedBytes& bytes, unsigned position) {
  return base::load<std::uint64_t>(bytes.data() + position / 8) >> position % 8;
}

[[noreturn]] void refuse(unsigned size, unsigned count) {
  base::fail<MismatchError>(
      "blocktopk: received a block of {} elements that announces {} entries, but has other or invalid ones; "
      "do "
      "all ranks use the same codec?",
      size, count);
}

}  // namespace

void write_two_bits_here(SparseBlock layout, const SparseValues& entries, std::span<float> residual,
                         std::span<std::byte> out) {
  const auto count = static_cast<unsigned>(entries.size());
  const Classes classes = find_classes(layout.size, entries);
  const float small = from_bfloat16(classes.levels[0]);
  const float large = from_bfloat16(classes.levels[1]);
  PaddedBytes bytes;
  std::memset(bytes.data(), 0, layout.bytes());
  FieldWriter writer(bytes.data());
  writer.append(count, 16);
  for (const std::uint16_t level : classes.levels) writer.append(level, 16);
  // The bit array begins inside a byte of the entries, so it is collected on its own.
  const unsigned first_byte = layout.indices_at() / 8;
  std::array<std::uint64_t, unused_index / 32 + 2> words;
  std::fill_n(words.begin(), layout.index_bits / 64 + 2, 0);
  std::uint64_t word = 0;
  unsigned word_at = 0;
  for (unsigned first = 0; first < count; first += batch) {
    const unsigned length = std::min(batch, count - first);
    const float* HWY_RESTRICT const values = entries.value.data() + first;
    const std::uint32_t* HWY_RESTRICT const indices = entries.index.data() + first;
    std::array<std::uint32_t, batch + 1> fields;
    std::array<std::uint32_t, batch> places;
    std::array<float, batch> errors;
    for (std::size_t i = 0; i < length; ++i) {
      const bool is_large = key_of(values[i]) > classes.border;
      fields[i] = layout.two_bit_entry(values[i], is_large, indices[i]);
      places[i] =
          layout.indices_at() % 8 + (indices[i] >> layout.low_bits) + first + static_cast<unsigned>(i);
      errors[i] = residual_after(values[i], std::copysign(is_large ? large : small, values[i]));
    }
    fields[length] = 0;  // pads an odd number, which only the last batch has
    for (std::size_t i = 0; i < length; i += 2)
      writer.append(fields[i] | std::uint64_t{fields[i + 1]} << layout.entry_bits, 2 * layout.entry_bits);
    for (std::size_t i = 0; i < length; ++i) {
      // The word stays in a register, and a mask clears it, since a branch would often be mispredicted.
      const unsigned at = places[i] / 64;
      word = (word & -std::uint64_t{at == word_at}) | std::uint64_t{1} << places[i] % 64;
      words[word_at = at] = word;
      residual[indices[i]] = errors[i];
    }
  }
  words[0] |= std::to_integer<unsigned>(bytes[first_byte]);
  std::memcpy(out.data(), bytes.data(), first_byte);
  std::memcpy(out.data() + first_byte, words.data(), layout.bytes() - first_byte);
}

void add_two_bits_here(SparseBlock layout, std::span<const std::byte> in, std::span<float> sum) {
  const unsigned count = base::load<std::uint16_t>(in.data());
  const float small = from_bfloat16(base::load<std::uint16_t>(in.data() + 2));
  const float large = from_bfloat16(base::load<std::uint16_t>(in.data() + 4));
  if (count > layout.capacity) refuse(layout.size, count);
  PaddedBytes bytes;
  std::memcpy(bytes.data(), in.data(), layout.bytes());
  std::memset(bytes.data() + layout.bytes(), 0, sizeof(std::uint64_t));

  constexpr unsigned word_bits = 56;
  const hn::CappedTag<std::uint32_t, 8> d;
  unsigned done = 0;
  std::int32_t previous = -1;
  for (unsigned bit = 0; bit < layout.index_bits;) {
    std::array<std::uint32_t, batch + word_bits + 8> places;
    unsigned length = 0;
    for (; bit < layout.index_bits && length < batch; bit += word_bits) {
      std::uint64_t ones = bits_at(bytes, layout.indices_at() + bit);
      ones &= (std::uint64_t{1} << std::min(word_bits, layout.index_bits - bit)) - 1;
      for (unsigned at = bit; at < bit + word_bits; at += 8, ones >>= 8U) {
        const auto byte = static_cast<std::uint8_t>(ones);
        for (std::size_t j = 0; j < 8; j += hn::Lanes(d))
          hn::StoreU(hn::Add(hn::LoadU(d, &set_bits[byte][j]), hn::Set(d, at)), d, &places[length + j]);
        length += static_cast<unsigned>(hwy::PopCount(byte));
      }
    }
    if (length > count - done) refuse(layout.size, count);

    std::array<std::uint32_t, batch + word_bits> fields;
    for (unsigned i = 0, at = layout.entry_at(done); i < length; i += 2, at += 2 * layout.entry_bits) {
      const std::uint64_t two = bits_at(bytes, at);
      fields[i] = static_cast<std::uint32_t>(two);
      fields[i + 1] = static_cast<std::uint32_t>(two >> layout.entry_bits);
    }
    std::array<std::int32_t, batch + word_bits + 1> indices;  // after the last one of the previous batch
    std::array<float, batch + word_bits> values;
    indices[0] = previous;
    for (std::size_t i = 0; i < length; ++i) {
      const std::uint32_t high = places[i] - done - static_cast<unsigned>(i);
      const std::uint32_t low = fields[i] >> 2U & ((1U << layout.low_bits) - 1);
      indices[i + 1] = static_cast<std::int32_t>(high << layout.low_bits | low);
      values[i] = float_of(bits_of((fields[i] & 2U) != 0 ? large : small) ^ fields[i] << 31U);
    }
    previous = indices[length];
    unsigned faults = previous >= static_cast<std::int32_t>(layout.size) ? 1 : 0;
    for (std::size_t i = 0; i < length; ++i) faults |= indices[i + 1] <= indices[i] ? 1U : 0U;
    if (faults != 0) refuse(layout.size, count);
    for (std::size_t i = 0; i < length; ++i) {
      float& to = sum[static_cast<std::size_t>(indices[i + 1])];
      to += values[i];
      if (std::isnan(to)) [[unlikely]]
        to = canonical(to);
    }
    done += length;
  }
  if (done != count) refuse(layout.size, count);
}

}  // namespace tutti::codecs::loops::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::codecs::loops {

HWY_EXPORT(write_two_bits_here);
HWY_EXPORT(add_two_bits_here);

void write_two_bits(SparseBlock layout, const SparseValues& entries, std::span<float> residual,
                    std::span<std::byte> out) {
  HWY_DYNAMIC_DISPATCH(write_two_bits_here)(layout, entries, residual, out);
}

void add_two_bits(SparseBlock layout, std::span<const std::byte> in, std::span<float> sum) {
  HWY_DYNAMIC_DISPATCH(add_two_bits_here)(layout, in, sum);
}

}  // namespace tutti::codecs::loops
#endif
