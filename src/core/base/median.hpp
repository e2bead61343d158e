#pragma once

#include <algorithm>
#include <iterator>
#include <vector>

#include "base/clock.hpp"

namespace tutti::base {

/// Returns the median (the upper median for an even count), or zero if `values` is empty.
template <class T>
T median(std::vector<T> values) {
  if (values.empty()) return T{};
  const auto middle = values.begin() + std::ssize(values) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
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
