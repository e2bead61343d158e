#pragma once

#include <array>
#include <cstdint>
#include <string_view>

#include "methods/policies/policy.hpp"

/// Graphs of gossip methods, in which each rank exchanges its replica with a few others only.
namespace tutti::methods {

/// Names of the graphs.
/// - pairs: ranks are matched at random, so the mean of all replicas does not change. One rank of an odd
///   number is left out.
/// - pull: each rank receives from another random one.
/// - push: each rank sends to another random one.
/// - ring: each rank exchanges with both neighbors.
/// - exponential: each rank receives from the rank 2^k before it. k changes from round to round (Assran et
///   al., Stochastic gradient push, ICML 2019).
inline constexpr std::array<std::string_view, 5> graph_names{"pairs", "pull", "push", "ring", "exponential"};

/// Returns from whom a rank receives in a round, and to whom it sends. All ranks compute the same random
/// numbers, so their answers match. Throws InvalidArgument for an unknown graph.
Peers peers_of(std::string_view graph, std::uint64_t seed, std::uint64_t round, Rank rank, Rank ranks);

/// Estimates by simulation how fast replicas approach their mean. Returns the factor by which their distance
/// from it shrinks in one round: 0 means that they are equal at once, 1 that they never approach it.
///
/// For a graph that does not change, this is close to the second largest eigenvalue of its mixing matrix. The
/// time grows with the square of the number of ranks.
double contraction_factor(std::string_view graph, std::uint64_t seed, Rank ranks);

}  // namespace tutti::methods
