#pragma once

#include <algorithm>
#include <iterator>
#include <vector>

namespace tutti::base {

/// Returns the median (the upper median for an even count), or zero if `values` is empty.
template <class T>
T median(std::vector<T> values) {
  if (values.empty()) return T{};
  const auto middle = values.begin() + std::ssize(values) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

}  // namespace tutti::base
