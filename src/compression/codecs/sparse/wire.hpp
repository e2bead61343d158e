#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace tutti::codecs {

/// Encodes selected values and their indices. All numbers are little endian, without padding:
///
///     u32 number of entries | values | indices, ascending
///
/// Values are fp32, bf16, or one fp32 for all entries. Indices have the shortest of three forms, the first
/// one if sizes are equal. It follows from the n elements of the slice and the k entries, so it needs no
/// field of its own:
///   gaps    at most 2 · (k + n / 65535) bytes. A u16 for each entry: the number of elements between it
///           and the previous one. 65535 is no entry, and skips 65535 elements.
///   numbers 4 · k bytes: a u32 for each index. Used if entries are more than 65535 elements apart.
///   bitmap  ceil(n / 8) bytes: bit i % 8 of byte i / 8 is element i. Used above 6 % of the elements.
class SparseFormat {
 public:
  /// The form of the values. `one` stands for a single fp32 for all entries.
  enum class Values : std::uint8_t { fp32, bf16, one };

  explicit SparseFormat(Values values) : values_(values) {}

  /// Returns the largest size in bytes of an encoding with up to `entries` of `count` elements. Throws
  /// InvalidArgument if indices do not fit into 32 bits.
  std::size_t bound(std::size_t count, std::size_t entries) const;

  /// Writes an encoding to `out` and returns the bytes used. With Values::one, `values` has a single element.
  std::size_t write(std::size_t count, std::span<const std::uint32_t> index, std::span<const float> values,
                    std::span<std::byte> out) const;

  /// Writes the values to their indices in `values`, and 0 elsewhere. If `add` is true, adds them to `values`
  /// instead. Throws MismatchError if `in` is not exactly one encoding of values.size() elements; then
  /// `values` does not change.
  void decode(std::span<const std::byte> in, std::span<float> values, bool add = false) const;

 private:
  std::size_t values_bytes(std::size_t entries) const;
  std::vector<std::uint32_t> read_indices(std::span<const std::byte> in, std::size_t count) const;
  template <class Take>
  void scatter(std::span<const std::byte> in, std::span<const std::uint32_t> index, const Take& take) const;

  Values values_;
};

}  // namespace tutti::codecs
