#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <iterator>
#include <limits>
#include <type_traits>

/// The floating-point comparisons of all tests. They treat NaN as an infinite difference, because
/// std::max(worst, NaN) returns `worst`, and a loop over std::abs() would therefore accept NaN.
namespace tutti {

/// Returns |a - b|. It is 0 for equal infinities, and infinite if either value is NaN.
template <class A, class B>
auto absolute_difference(A a, B b) {
  using T = std::common_type_t<A, B>;
  const T difference = static_cast<T>(a) == static_cast<T>(b) ? 0 : static_cast<T>(a) - static_cast<T>(b);
  return std::isnan(difference) ? std::numeric_limits<T>::infinity() : std::abs(difference);
}

/// Returns |a - b| divided by a scale. It is 0 for equal values, and infinite instead of NaN.
inline double scaled_difference(double a, double b, double scale) {
  return a == b ? 0 : absolute_difference(absolute_difference(a, b) / scale, 0.0);
}

/// Returns the largest absolute_difference() of two arrays. It is infinite if their sizes differ.
template <class A, class B>
auto largest_difference(const A& a, const B& b) {
  using T = decltype(absolute_difference(a[0], b[0]));
  if (std::size(a) != std::size(b)) return std::numeric_limits<T>::infinity();
  T largest = 0;
  for (std::size_t i = 0; i < std::size(a); ++i) largest = std::max(largest, absolute_difference(a[i], b[i]));
  return largest;
}

/// Returns the largest absolute_difference() between the values and 0.
template <class Values>
auto largest_magnitude(const Values& values) {
  decltype(absolute_difference(values[0], 0)) largest = 0;
  for (const auto value : values) largest = std::max(largest, absolute_difference(value, 0));
  return largest;
}

/// Returns largest_difference() relative to the largest expected value.
template <class A, class B>
double largest_relative_difference(const A& found, const B& expected) {
  return scaled_difference(static_cast<double>(largest_difference(found, expected)), 0,
                           static_cast<double>(largest_magnitude(expected)));
}

}  // namespace tutti
