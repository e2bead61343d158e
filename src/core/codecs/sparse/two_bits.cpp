#include "codecs/sparse/two_bits.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "simd/arithmetic/half.hpp"

namespace tutti::codecs {
namespace {

constexpr std::size_t two_bit_header_bytes = 3 * sizeof(std::uint16_t);

/// Sets bits in zeroed memory, the lowest first.
void put_bits(std::span<std::byte> out, std::size_t at, std::uint32_t value) {
  std::size_t byte = at / 8;
  for (value <<= at % 8; value != 0; value >>= 8U) out[byte++] |= static_cast<std::byte>(value);
}

/// Reads at most 24 bits.
std::uint32_t get_bits(std::span<const std::byte> in, std::size_t at, std::size_t count) {
  std::uint32_t value = 0;
  for (std::size_t byte = (at + count - 1) / 8 + 1; byte-- > at / 8;)
    value = value << 8U | std::to_integer<std::uint32_t>(in[byte]);
  return value >> at % 8 & ((1U << count) - 1);
}

}  // namespace

TwoBitBlock::TwoBitBlock(std::size_t size, std::size_t capacity)
    : size_(size), capacity_(capacity), low_bits_(std::bit_width(size / capacity) - 1) {}

std::size_t TwoBitBlock::bytes() const {
  return two_bit_header_bytes + (capacity_ * entry_bits() + high_bits() + 7) / 8;
}

void TwoBitBlock::write(const SparseValues& entries, std::span<float> residual,
                        std::span<std::byte> out) const {
  const auto magnitude = [](float value) { return static_cast<double>(std::abs(value)); };
  double mean = 0;
  for (const float value : entries.value) mean += magnitude(value);
  mean /= static_cast<double>(std::max<std::size_t>(entries.size(), 1));
  // If a value is not finite, none is above the mean. So the small magnitude is not finite, and shows it.
  const auto class_of = [&](float value) { return magnitude(value) > mean ? 1U : 0U; };
  std::array<double, 2> sums{};
  std::array<double, 2> counts{};
  for (const float value : entries.value) {
    sums[class_of(value)] += magnitude(value);
    ++counts[class_of(value)];
  }

  std::ranges::fill(out.first(bytes()), std::byte{0});
  std::byte* header = base::store(out.data(), static_cast<std::uint16_t>(entries.size()));
  std::array<float, 2> levels{};
  for (std::size_t i = 0; i < levels.size(); ++i) {
    const std::uint16_t rounded = simd::to_bfloat16(static_cast<float>(sums[i] / std::max(counts[i], 1.0)));
    header = base::store(header, rounded);
    levels[i] = simd::from_bfloat16(rounded);
  }
  const std::span<std::byte> bits = out.subspan(two_bit_header_bytes);
  for (std::size_t i = 0; i < entries.size(); ++i) {
    const float value = entries.value[i];
    const std::uint32_t index = entries.index[i];
    const std::uint32_t low = index & ((1U << low_bits_) - 1);
    put_bits(bits, i * entry_bits(), (value < 0 ? 1U : 0U) | class_of(value) << 1U | low << 2U);
    put_bits(bits, capacity_ * entry_bits() + (index >> low_bits_) + i, 1);
    residual[index] = residual_after(value, std::copysign(levels[class_of(value)], value));
  }
}

void TwoBitBlock::add(std::span<const std::byte> in, std::span<float> sum) const {
  const std::size_t count = base::load<std::uint16_t>(in.data());
  const std::array levels{simd::from_bfloat16(base::load<std::uint16_t>(in.data() + 2)),
                          simd::from_bfloat16(base::load<std::uint16_t>(in.data() + 4))};
  const std::span<const std::byte> bits = in.subspan(two_bit_header_bytes);
  std::size_t found = 0;
  for (std::size_t at = 0; at < high_bits() && found < std::min(count, capacity_); ++at) {
    if (get_bits(bits, capacity_ * entry_bits() + at, 1) == 0) continue;
    const std::uint32_t entry = get_bits(bits, found * entry_bits(), entry_bits());
    const std::size_t index = (at - found) << low_bits_ | entry >> 2U;
    if (index >= size_) break;
    const float level = levels[entry >> 1U & 1U];
    sum[index] += (entry & 1U) != 0 ? -level : level;
    ++found;
  }
  if (found != count)
    base::fail<MismatchError>(
        "blocktopk: received {} entries for a block of {} elements, of which {} are valid; do all ranks use "
        "the same "
        "codec?",
        count, size_, found);
}

}  // namespace tutti::codecs
