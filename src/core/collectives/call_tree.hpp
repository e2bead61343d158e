#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "collectives/topology.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives {

/// One rank's part of a tree over all ranks, along which they compare their calls; see TreeExchange.
///
/// The tree follows the levels, so only one edge enters each node and each site. Within a level, a rank has
/// at most `fan_out` children. Going up and down therefore takes no more rounds than recursive doubling.
///
/// The ranks are listed in an order in which each subtree is a range that begins with its head.
struct CallTree {
  static constexpr std::size_t fan_out = 4;

  struct Child {
    Rank rank = 0;
    std::size_t first = 0;  ///< the place of its subtree in that of this rank
    std::size_t ranks = 0;  ///< the size of its subtree
  };

  CallTree(const Topology& topology, Rank root, Rank rank);

  std::optional<Rank> parent;
  std::vector<Child> children;  ///< those behind the slowest links first
  std::size_t ranks = 0;        ///< the size of this rank's subtree
  std::vector<Rank> order;      ///< all ranks; only the root has this list
};

}  // namespace tutti::collectives
