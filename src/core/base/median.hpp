#pragma once

#include <algorithm>
#include <iterator>
#include <vector>

namespace tutti::base {

/// Returns the middle value, or the upper one of the two in the middle. Without values, returns zero.
template <class T>
T median(std::vector<T> values) {
  if (values.empty()) return T{};
  const auto middle = values.begin() + std::ssize(values) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

}  // namespace tutti::base
