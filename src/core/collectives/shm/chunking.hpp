#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "base/bits.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives::shm {

/// A multiple of this many elements fills whole cache lines for every type.
inline constexpr std::size_t line_elements = 64;

/// A range of `count` elements that begins at index `first`.
struct Part {
  std::size_t first = 0;
  std::size_t count = 0;
};

/// The elements that are in both ranges.
inline Part common_part(Part a, Part b) {
  const std::size_t first = std::max(a.first, b.first);
  return {first, std::max(first, std::min(a.first + a.count, b.first + b.count)) - first};
}

/// Slice number `index` of a buffer that is divided into `slices`, such as the one that a rank reduces for
/// all others. Slices begin at multiples of 64 elements, so that ranks do not write to the same cache line.
inline Part slice_of(std::size_t elements, std::uint64_t index, std::uint64_t slices) {
  const std::size_t size = base::ceil_div(base::ceil_div(elements, slices), line_elements) * line_elements;
  const std::size_t first = std::min<std::size_t>(elements, size * index);
  return {first, std::min(elements - first, size)};
}

inline Part slice_of(std::size_t elements, Rank rank, Rank ranks) {
  return slice_of(elements, static_cast<std::uint64_t>(rank), static_cast<std::uint64_t>(ranks));
}

/// Divides an array into chunks. They have equal sizes, so that no rank waits for a long one.
class Chunking {
 public:
  Chunking() = default;

  /// Each of the `elements` takes `element_bytes` in a chunk, which has at most `chunk_bytes`.
  Chunking(std::size_t elements, std::size_t element_bytes, std::size_t chunk_bytes)
      : elements_(elements), count_(elements == 0 ? 0 : 1) {
    if (elements * element_bytes <= chunk_bytes) return;
    const std::size_t most = std::max<std::size_t>(1, chunk_bytes / element_bytes);
    elements_ = std::min(
        most, base::ceil_div(base::ceil_div(elements, base::ceil_div(elements, most)), line_elements) *
                  line_elements);
    count_ = base::ceil_div(elements, elements_);
  }

  std::uint64_t count() const { return count_; }

  /// Returns the range of a chunk in an array of `elements`, which may be shorter than the divided one.
  ///
  /// The first chunk is at the end of the array. Programs write their input from its beginning, so its end is
  /// most likely still in the cache.
  Part part(std::uint64_t chunk, std::size_t elements) const {
    if (chunk >= count_) return {};
    const std::size_t first = std::min<std::size_t>(elements, (count_ - 1 - chunk) * elements_);
    return {first, std::min(elements - first, elements_)};
  }

 private:
  std::size_t elements_ = 0;  ///< of a chunk
  std::uint64_t count_ = 0;
};

}  // namespace tutti::collectives::shm
