#pragma once

#include <cstddef>
#include <span>

#include "codecs/sparse/select.hpp"

namespace tutti::codecs {

/// Encodes up to `capacity` entries of a block of `size` elements, with two bits for each value: its sign,
/// and whether its magnitude is above the mean. Each of the two classes is sent as its mean magnitude.
///
/// Indices would then be most of the message, so they use the Elias-Fano code, which needs at most
/// 2 + log2(size / capacity) bits for each and has a fixed length:
/// - the number of entries (u16), and the small and the large magnitude (bf16)
/// - for each of `capacity` entries: the sign, the class, and the low bits of its index
/// - a bit array in which entry i sets bit i + (the high bits of its index)
class TwoBitBlock {
 public:
  /// 1 <= capacity <= size <= 65535.
  TwoBitBlock(std::size_t size, std::size_t capacity);

  std::size_t bytes() const;

  /// Writes bytes() bytes, and stores the rounding error of each entry at its index in `residual`.
  void write(const SparseValues& entries, std::span<float> residual, std::span<std::byte> out) const;
  /// Adds the entries to `sum`. Throws MismatchError if they are impossible.
  void add(std::span<const std::byte> in, std::span<float> sum) const;

 private:
  std::size_t entry_bits() const { return 2 + low_bits_; }

  std::size_t high_bits() const { return capacity_ + ((size_ - 1) >> low_bits_); }

  std::size_t size_;
  std::size_t capacity_;
  std::size_t low_bits_;
};

}  // namespace tutti::codecs
