#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <map>
#include <sstream>
#include <string>
#include <string_view>
#include <vector>

#include "support/local.hpp"

/// The placements of real jobs, for tests of what holds in every shape.
namespace tutti {

/// The node and the site of each rank.
struct Shape {
  /// `text` lists hosts in the order of the ranks, such as "a1:3 b1 a1". A host's letter is its site, and a
  /// number after a colon stands for so many consecutive ranks.
  explicit Shape(std::string_view text) {
    std::map<std::string, std::int32_t> numbers;
    std::istringstream words{std::string(text)};
    for (std::string word; words >> word;) {
      const std::size_t colon = word.find(':');
      const int count = colon == std::string::npos ? 1 : std::stoi(word.substr(colon + 1));
      const std::int32_t node = numbers.try_emplace(word.substr(0, colon), ranks()).first->second;
      nodes.insert(nodes.end(), static_cast<std::size_t>(count), node);
      sites.resize(nodes.size(), word.front() - 'a');
    }
  }

  Rank ranks() const { return static_cast<Rank>(nodes.size()); }

  /// Tells apart the ends of the slowest links: the sites if there are several, or else the nodes.
  const std::vector<std::int32_t>& top_groups() const {
    return std::ranges::count(sites, sites.front()) == ranks() ? nodes : sites;
  }

  /// The number of ranks of each of them.
  std::map<std::int32_t, Rank> top_group_sizes() const {
    std::map<std::int32_t, Rank> sizes;
    for (const std::int32_t top_group : top_groups()) ++sizes[top_group];
    return sizes;
  }

  /// Returns options that place in-process ranks like this.
  LocalOptions options() const {
    LocalOptions placed{.shared_memory = true, .nodes = nodes, .sites = sites};
    placed.core.timeout = Seconds(120);
    return placed;
  }

  std::vector<std::int32_t> nodes;
  std::vector<std::int32_t> sites;
};

inline void run_on(const Shape& shape, const std::function<void(Communicator&)>& body) {
  run_local(shape.ranks(), shape.options(), body);
}

/// Shapes with inner levels and few ranks, one of each kind.
inline constexpr std::string_view small_shapes[] = {
    "a1:2 a2:2",                    // the canonical tree
    "a1:3 a2:3",                    // no power of two
    "a1:2 a2:3",                    // a rank that owns nothing
    "a1 a2:4",                      // a single rail
    "a1 a2 a3 a1 a2 a3",            // round-robin
    "a1 a2 a3 a2 a1 a3",            // rails whose ranks are not in the order of their nodes
    "a1 b1 a2 b2 a3 b3",            // sites of single ranks, which take turns
    "a1:2 a2:2 b1:2 b2:2",          // both inner levels
    "a1:2 b1:3 a2:3 a3:2",          // unequal nodes, and a site of one node
    "a1 b1 c1 a2:2 b2 c2 b3 a1 b1"  // everything at once
};

}  // namespace tutti
