#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "unit/core/conformance/cases.hpp"

namespace tutti::conformance {

/// Returns the contribution of a rank: `count` elements of test.type. If the collective has several blocks
/// for each rank, these are the elements of all blocks.
std::vector<std::byte> contribution(const Case& test, Rank rank, std::size_t count);

/// The ranks of each node of each site, all in the order of their lowest ranks.
using Placement = std::vector<std::vector<std::vector<Rank>>>;

/// Returns the placement that the sums of a case follow. It is empty if they are in canonical order, as with
/// a named algorithm.
Placement placement_of(Communicator& world, const Case& test);

/// Returns the reduction of all contributions, element by element. It adds in canonical order over each node,
/// then over each site, then over all sites. Without a placement, all ranks are on one node.
std::vector<std::byte> reduced(const Case& test, Rank ranks, std::size_t count,
                               const Placement& placement = {});

/// Returns the largest distance between two arrays of test.type, in units of the error that another order of
/// additions may cause. Results are right up to 1. The arrays contain the elements [first, first + count) of
/// the reduction.
double order_error(const Case& test, Rank ranks, std::size_t first, std::size_t count, const std::byte* found,
                   const std::byte* expected);

/// Returns a commutative function that computes the op of a case.
CustomOp custom_op_of(const Case& test);

/// Returns the element counts of all ranks in a case with uneven blocks: 0 to twice the count.
std::vector<std::size_t> uneven_counts(const Case& test, Rank ranks);

}  // namespace tutti::conformance
