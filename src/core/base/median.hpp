#pragma once

#include <algorithm>
#include <functional>
#include <iterator>
#include <utility>
#include <vector>

#include "base/clock.hpp"

namespace tutti::base {

/// Returns the median (the upper median for an even count), or zero if `values` is empty.
template <class T, class Less = std::ranges::less>
T median(std::vector<T> values, Less less = {}) {
  if (values.empty()) return T{};
  const auto middle = values.begin() + std::ssize(values) / 2;
  std::ranges::nth_element(values, middle, less);
  return *middle;
}

/// Like median(), but returns the lower of two middle values.
template <class T>
T lower_median(std::vector<T> values) {
  return median(std::move(values), std::ranges::greater());
}

/// Runs `call` repeatedly, and returns its median duration in seconds.
template <class Call>
double median_time(const Clock& clock, int times, const Call& call) {
  std::vector<double> seconds;
  for (int i = 0; i < times; ++i) {
    const Seconds begin = clock.now();
    call();
    seconds.push_back((clock.now() - begin).count());
  }
  return median(seconds);
}

}  // namespace tutti::base
