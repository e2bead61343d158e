#include "support/difference.hpp"

#include <cmath>
#include <vector>

#include "support/catch.hpp"

using namespace tutti;

TEST_CASE("the comparisons of the tests reject NaN wherever it is") {
  const std::vector<float> right{1, -4, 2};
  for (std::size_t i = 0; i < right.size(); ++i) {
    std::vector<float> wrong = right;
    wrong[i] = NAN;
    CHECK(std::isinf(largest_difference(wrong, right)));
    CHECK(std::isinf(largest_difference(right, wrong)));
    CHECK(std::isinf(largest_difference(wrong, wrong)));
    CHECK(std::isinf(largest_magnitude(wrong)));
    CHECK(std::isinf(largest_relative_difference(wrong, right)));
    CHECK(std::isinf(largest_relative_difference(right, wrong)));
  }
  CHECK(std::isinf(scaled_difference(1, 2, std::nan(""))));
}

TEST_CASE("the comparisons of the tests measure finite differences") {
  const std::vector<float> right{1, -4, 2};
  CHECK(largest_difference(std::vector{1.5, -3.0, 2.0}, right) == 1);
  CHECK(largest_relative_difference(std::vector{1.5, -3.0, 2.0}, right) == 0.25);
  CHECK(largest_magnitude(right) == 4);
  CHECK(absolute_difference(INFINITY, INFINITY) == 0);
  CHECK(scaled_difference(3, 3, 0) == 0);
  CHECK(std::isinf(largest_difference(std::vector<float>{1, -4}, right)));
}
