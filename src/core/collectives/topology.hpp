#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/range.hpp"
#include "tutti/types.hpp"

/// Ranks form nodes, and nodes form sites. Each of these groupings is a *level*, with slower links than the
/// one below it. A level that has only one group, or only groups of one, is left out.
///
/// A reduction goes *down* the inner levels: each group adds up its contributions, and leaves one slice of
/// the sum with each of its *owners*. What an owner of the last inner level has is a *share* of the buffer.
/// The groups of that level are the *top-level groups*, and the ranks that have the same share in all
/// top-level groups form a *rail*. Only rails use the slowest links, so each value crosses them once. The
/// results then go *up* through the inner levels to all ranks. Without inner levels, the ranks themselves are
/// the top-level groups.
///
/// For example, take a site with the nodes {0, 1} and {2, 3, 4}, and one with {5, 6} and {7, 8}. The smallest
/// node has two ranks, so every node has two owners; likewise every site has two owner nodes. That makes four
/// shares:
///
///     share (quarter)   0      1      2      3
///     after the nodes   0 2    0 2    1 3    1 3    and 5 7, 5 7, 6 8, 6 8 in the second site
///     rail              0, 5   2, 7   1, 6   3, 8
///
/// Rank 4 only contributes and receives.
namespace tutti::collectives {

/// An inner level. Its *units* are the groups of the level below, or else the ranks. Groups are numbered by
/// their lowest ranks, and so are the units of a group. Sums are added in that order.
struct Grouping {
  std::vector<std::vector<Rank>> units;  ///< the numbers of each group's units
  std::vector<Rank> group_of;            ///< for each rank, its group
  std::vector<Rank> index_of;            ///< for each rank, the position of its unit in that group
  /// The first `owners` units of each group own a slice. It is the size of the smallest group, so that the
  /// slices of all groups match. The other units only contribute and receive.
  std::size_t owners = 0;
  bool is_of_nodes = false;  ///< whether the groups are nodes; otherwise they are sites

  std::size_t group(Rank rank) const {
    return static_cast<std::size_t>(group_of[static_cast<std::size_t>(rank)]);
  }

  std::size_t index(Rank rank) const {
    return static_cast<std::size_t>(index_of[static_cast<std::size_t>(rank)]);
  }

  /// The number of units in the group of a rank.
  std::size_t size_around(Rank rank) const { return units[group(rank)].size(); }

  /// The number of units in the largest group.
  std::size_t largest() const;
};

/// How the top-level groups round their sums to a half type, so that the slowest links carry two bytes for
/// each element. The rails add these in fp32, so a result is rounded twice, whatever the number of ranks.
struct GroupRounding {
  std::uint64_t before = 0;  ///< divides the sum of a top-level group before it is rounded; 0 for no division
  std::uint64_t after = 0;   ///< divides the sum of all top-level groups; 0 for no division
};

/// How the ranks of a communicator are distributed over nodes and sites. Both are numbered by their lowest
/// ranks, and the ranks of a node by their order. A communicator that does not know its placement has one
/// node.
struct Topology {
  std::vector<Rank> sizes;          ///< number of ranks of each node
  std::vector<Rank> node_of;        ///< node of each rank
  std::vector<Rank> local_rank_of;  ///< number of each rank within its node
  Rank sites = 1;
  std::vector<Grouping> inner;        ///< the inner levels, the fastest first
  std::vector<Rank> top_group_sizes;  ///< ranks per top-level group
  /// Whether Order::levels and Order::canonical are the same tree.
  bool canonical = true;

  Rank ranks() const { return static_cast<Rank>(node_of.size()); }

  Rank nodes() const { return static_cast<Rank>(sizes.size()); }

  /// The largest number of ranks of a node.
  Rank largest() const;

  bool has_levels() const { return !inner.empty(); }

  /// Empty if a reduction with these arguments keeps its partial sums in the accumulator type to the end.
  std::optional<GroupRounding> group_rounding(DType type, Op op, Order order) const;

  /// The number of top-level groups.
  Rank top_groups() const { return has_levels() ? static_cast<Rank>(inner.back().units.size()) : ranks(); }

  Rank top_group_of(Rank rank) const {
    return has_levels() ? static_cast<Rank>(inner.back().group(rank)) : rank;
  }

  /// The number of shares that a rank handles on a level: all of them on level 0, and one on the top level.
  /// The reduce-scatter of each inner level splits them evenly among the ranks that own a slice.
  std::size_t shares(std::size_t level = 0) const;

  /// The first of these shares. On the top level, whose number is inner.size(), it is the share of the rank.
  /// The rank must be an owner on all levels below.
  std::size_t first_share(Rank rank, std::size_t level) const;

  /// The elements that an owner in the group of `rank` reduces on an inner level. Share i has the elements
  /// from bounds[i] to bounds[i + 1] - 1.
  base::Range slice_of(std::size_t owner, Rank rank, std::size_t level,
                       std::span<const std::size_t> bounds) const;

  /// Whether a rank is an owner on all inner levels, and so belongs to a rail.
  bool has_share(Rank rank) const;

  /// The number k if top-level group i has the ranks from i k on, so that only the last one may have fewer
  /// than k. For all other distributions it is 1.
  Rank consecutive_ranks() const;

  /// Describes the levels, for example "2 sites of 3 nodes of 4 to 8 ranks".
  std::string describe() const;
};

/// Builds the topology from a node ID and a site ID per rank. IDs are arbitrary. Without `sites`, all nodes
/// are in one site. The ranks of a node must have the same site.
Topology topology_of(const std::vector<std::int32_t>& nodes, const std::vector<std::int32_t>& sites = {});

/// A level as one rank sees it: the ranks with which it exchanges the same part of a buffer.
struct Level {
  std::vector<Rank> ranks;  ///< in the order in which their contributions are added
  std::size_t own = 0;      ///< index of this rank
  std::size_t owners = 0;   ///< see Grouping::owners; on the top level, all ranks are owners

  bool is_owner() const { return own < owners; }
};

/// The levels in which a rank takes part, the lowest first. Never empty.
using Levels = std::vector<Level>;

/// Returns 0, 1, …, ranks - 1.
std::vector<Rank> all_ranks(Rank ranks);
/// Returns a flat level of `ranks`, which must include `own`.
Level level_of(std::vector<Rank> ranks, Rank own);
/// Returns a single level of all ranks of a communicator.
Level level_of_all(Rank ranks, Rank own);
/// Returns the inner levels of a rank, and then its rail. The list stops at the first level where the rank is
/// not an owner.
Levels levels_of(const Topology& topology, Rank own);

}  // namespace tutti::collectives
