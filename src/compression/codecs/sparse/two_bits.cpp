#include "codecs/sparse/two_bits.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>

#include "base/bits.hpp"
#include "base/error.hpp"

namespace tutti::codecs {
namespace {

/// Writes consecutive fields to memory that is zero from their start on.
class FieldWriter {
 public:
  explicit FieldWriter(std::byte* out) : out_(out) {}

  /// `value` has at most 32 bits.
  void append(std::uint64_t value, unsigned bits) {
    pending_ |= value << used_;
    used_ += bits;
    if (used_ < 32) return;
    out_ = base::store(out_, static_cast<std::uint32_t>(pending_));
    pending_ >>= 32U;
    used_ -= 32;
  }

  /// Writes the last bits, and keeps those that others have set behind them.
  void finish() {
    for (; pending_ != 0; pending_ >>= 8U) *out_++ |= static_cast<std::byte>(pending_);
  }

 private:
  std::byte* out_;
  std::uint64_t pending_ = 0;
  unsigned used_ = 0;  ///< bits of `pending_`
};

/// A word of 64 bits contains this many from any position in its first byte on.
constexpr unsigned max_field_bits = 56;

inline std::uint64_t read_field(std::span<const std::byte> in, unsigned at, unsigned bits) {
  std::uint64_t word = 0;
  if (at / 8 + sizeof word <= in.size()) [[likely]] {
    word = base::load<std::uint64_t>(in.data() + at / 8);
  } else {
    for (std::size_t byte = in.size(); byte-- > at / 8;)
      word = word << 8U | std::to_integer<unsigned>(in[byte]);
  }
  return word >> at % 8 & ((std::uint64_t{1} << bits) - 1);
}

/// Adds the magnitudes of a block in the order of the GPU kernel; see max_strips.
class StripSums {
 public:
  explicit StripSums(unsigned size)
      : shift_(strip_shift(size)), strips_(std::bit_ceil(((size - 1) >> shift_) + 1)) {
    std::fill_n(sums_.begin(), strips_, 0.0);
  }

  void add(unsigned index, float value) { sums_[index >> shift_] += magnitude_of(value); }

  /// No value may be added afterwards.
  double total() {
    for (; strips_ > 1; strips_ /= 2) {
      for (std::size_t i = 0; i < strips_ / 2; ++i) sums_[i] = sums_[2 * i] + sums_[2 * i + 1];
    }
    return sums_[0];
  }

 private:
  unsigned shift_;
  unsigned strips_;
  std::array<double, max_strips> sums_;
};

}  // namespace

void write_two_bits(SparseBlock layout, const SparseValues& entries, std::span<float> residual,
                    std::span<std::byte> out) {
  const std::span<const float> values = entries.value;
  const std::span<const std::uint32_t> indices = entries.index;
  const auto count = static_cast<unsigned>(entries.size());
  StripSums all(layout.size);
  for (unsigned i = 0; i < count; ++i) all.add(indices[i], values[i]);
  const double mean = mean_magnitude(all.total(), count);
  // If a value is not finite, none is above the mean. So the small magnitude is not finite, and shows it.
  const auto class_of = [mean](float value) { return static_cast<unsigned>(magnitude_of(value) > mean); };
  std::array sums{StripSums(layout.size), StripSums(layout.size)};
  unsigned large = 0;
  for (unsigned i = 0; i < count; ++i) {
    sums[class_of(values[i])].add(indices[i], values[i]);
    large += class_of(values[i]);
  }
  const std::array levels{to_bfloat16(static_cast<float>(mean_magnitude(sums[0].total(), count - large))),
                          to_bfloat16(static_cast<float>(mean_magnitude(sums[1].total(), large)))};

  std::ranges::fill(out.first(layout.bytes()), std::byte{0});
  FieldWriter fields(out.data());
  fields.append(count, 16);
  for (const std::uint16_t level : levels) fields.append(level, 16);
  for (unsigned i = 0; i < count; ++i) {
    const float value = values[i];
    const unsigned index = indices[i];
    const std::uint32_t entry = layout.two_bit_entry(value, class_of(value) != 0, index);
    fields.append(entry, layout.entry_bits);
    const unsigned bit = layout.indices_at() + (index >> layout.low_bits) + i;
    out[bit / 8] |= std::byte{1} << bit % 8;
    residual[index] = residual_after(value, std::copysign(from_bfloat16(levels[entry >> 1U & 1U]), value));
  }
  fields.finish();
}

void add_two_bits(SparseBlock layout, std::span<const std::byte> in, std::span<float> sum) {
  const unsigned count = base::load<std::uint16_t>(in.data());
  const float small = from_bfloat16(base::load<std::uint16_t>(in.data() + 2));
  const float large = from_bfloat16(base::load<std::uint16_t>(in.data() + 4));
  const std::array values{small, -small, large, -large};
  const auto refuse = [count, size = layout.size](unsigned valid) {
    base::fail<MismatchError>(
        "blocktopk: received a block of {} elements that announces {} entries, but is invalid after {}; do "
        "all ranks use the same codec?",
        size, count, valid);
  };
  unsigned found = 0;
  std::uint64_t min_index = 0;
  for (unsigned first = 0; first < layout.index_bits; first += max_field_bits) {
    std::uint64_t ones =
        read_field(in, layout.indices_at() + first, std::min(max_field_bits, layout.index_bits - first));
    for (; ones != 0; ones &= ones - 1, ++found) {
      if (found == layout.capacity) refuse(found);
      const std::uint64_t entry = read_field(in, layout.entry_at(found), layout.entry_bits);
      const unsigned high = first + static_cast<unsigned>(std::countr_zero(ones)) - found;
      const std::uint64_t index = high << layout.low_bits | entry >> 2U;
      if (index < min_index || index >= layout.size) refuse(found);
      sum[index] = canonical(sum[index] + values[entry & 3U]);
      min_index = index + 1;
    }
  }
  if (found != count) refuse(found);
}

}  // namespace tutti::codecs
