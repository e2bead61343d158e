#pragma once

#include <algorithm>
#include <concepts>
#include <cstddef>

namespace tutti::base {

/// The numbers from `first` to `last` - 1, such as indices of elements.
struct Range {
  std::size_t first = 0;
  std::size_t last = 0;

  constexpr std::size_t size() const { return last - first; }
};

/// Returns the numbers that are in both ranges. The result may be empty.
constexpr Range overlap_of(Range a, Range b) {
  const std::size_t first = std::max(a.first, b.first);
  return {first, std::max(first, std::min(a.last, b.last))};
}

/// Divides `count` things into `parts`, in order, and returns one part. Sizes differ by at most 1.
constexpr Range part_of(std::size_t count, std::integral auto part, std::integral auto parts) {
  const auto i = static_cast<std::size_t>(part);
  const auto n = static_cast<std::size_t>(parts);
  return {count * i / n, count * (i + 1) / n};
}

}  // namespace tutti::base
