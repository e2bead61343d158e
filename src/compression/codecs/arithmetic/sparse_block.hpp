#pragma once

#include <cstdint>

#include "codecs/arithmetic/select.hpp"

/// The encoding of blocktopk, which CPU loops and GPU kernels share.
namespace tutti::codecs {

/// The options of blocktopk that decide how a block is encoded.
struct BlockSelection {
  enum class Values : std::uint8_t { fp32, bf16, two_bits };

  double density = 0;
  std::uint32_t block = 0;  ///< elements; at most unused_index
  Values values = Values::fp32;
  float decay = 1;  ///< multiplies the residual after each encoding
};

/// Marks an unused entry, in place of an index.
inline constexpr std::uint16_t unused_index = 0xFFFF;

/// The layout of one encoded block. Positions count bits from its start, the lowest bit of each byte first.
/// There is room for `capacity` entries, whose indices ascend strictly.
///
/// With fp32 and bf16, all values come first, and then all indices as u16.
///
/// With two bits, a value is its sign and its class: whether its magnitude is above the mean. Each class is
/// sent as its mean magnitude. Indices would then be most of the message, so they use the Elias-Fano code,
/// which needs at most 2 + log2(size / capacity) bits for each and has a fixed length:
/// - the number of entries (u16), and the small and the large magnitude (bf16)
/// - for each entry: the sign, the class, and the low bits of its index
/// - a bit array in which entry i sets bit i + (the high bits of its index)
struct SparseBlock {
  /// `elements` is from 1 to selection.block.
  TUTTI_HD SparseBlock(const BlockSelection& selection, std::uint64_t elements)
      : size(static_cast<unsigned>(elements)),
        capacity(static_cast<unsigned>(selected_count(selection.density, elements))),
        entry_bits(selection.values == BlockSelection::Values::fp32 ? 32 : 16),
        index_bits(16 * capacity) {
    if (selection.values != BlockSelection::Values::two_bits) return;
    while (capacity << (low_bits + 1) <= size) ++low_bits;
    header_bits = 3 * 16;
    entry_bits = 2 + low_bits;
    index_bits = capacity + ((size - 1) >> low_bits);
  }

  TUTTI_HD unsigned entry_at(unsigned entry) const { return header_bits + entry * entry_bits; }

  /// The position of the u16 indices, or of the bit array.
  TUTTI_HD unsigned indices_at() const { return entry_at(capacity); }

  TUTTI_HD unsigned bytes() const { return (indices_at() + index_bits + 7) / 8; }

  TUTTI_HD std::uint32_t two_bit_entry(float value, bool is_large, unsigned index) const {
    return (value < 0 ? 1U : 0U) | (is_large ? 2U : 0U) | (index & ((1U << low_bits) - 1)) << 2U;
  }

  unsigned size;
  unsigned capacity;
  unsigned entry_bits;
  unsigned index_bits;  ///< of all u16 indices, or of the bit array
  unsigned header_bits = 0;
  unsigned low_bits = 0;
};

/// Constants that fix the order in which the magnitudes of a block are added, in fp64.
///
/// The block is cut into *strips* of 2^strip_shift(size) consecutive elements, one for each thread of a GPU.
/// A strip is added from its first element to its last. Then neighboring sums are added in a binary tree.
inline constexpr unsigned max_strips = 256;
inline constexpr unsigned min_strip_shift = 5;

TUTTI_HD inline unsigned strip_shift(unsigned size) noexcept {
  unsigned shift = min_strip_shift;
  while (max_strips << shift < size) ++shift;
  return shift;
}

TUTTI_HD inline double magnitude_of(float value) noexcept {
  return static_cast<double>(base::float_of(key_of(value)));
}

/// Returns the mean of `count` magnitudes, or 0 if there are none.
TUTTI_HD inline double mean_magnitude(double sum, unsigned count) noexcept {
  return sum / (count > 0 ? count : 1U);
}

}  // namespace tutti::codecs
