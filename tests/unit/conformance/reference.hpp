#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "unit/conformance/cases.hpp"

namespace tutti::conformance {

/// Returns the contribution of a rank: `count` elements of test.type. If the collective has several blocks
/// for each rank, these are the elements of all blocks.
std::vector<std::byte> contribution(const Case& test, Rank rank, std::size_t count);

/// Returns the reduction of all contributions in canonical order, element by element.
std::vector<std::byte> reduced(const Case& test, Rank ranks, std::size_t count);

/// Returns the largest distance between two arrays of test.type, in units of the error that another order of
/// additions may cause. Results are right up to 1. The arrays contain the elements [first, first + count) of
/// the reduction.
double order_error(const Case& test, Rank ranks, std::size_t first, std::size_t count, const std::byte* found,
                   const std::byte* expected);

/// Returns the element counts of all ranks in a case with uneven blocks: 0 to twice the count.
std::vector<std::size_t> uneven_counts(const Case& test, Rank ranks);

}  // namespace tutti::conformance
