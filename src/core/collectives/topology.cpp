#include "collectives/topology.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <span>
#include <unordered_map>
#include <utility>

#include "base/canonical.hpp"
#include "base/random.hpp"

namespace tutti::collectives {
namespace {

/// Groups the units that have the same key. Both arguments have an entry for each rank, and units are
/// numbered by their lowest ranks.
Grouping group_by(std::span<const std::int32_t> keys, std::span<const Rank> unit_of) {
  Grouping grouping;
  std::unordered_map<std::int32_t, std::size_t> numbers;
  std::vector<Rank> index_of_unit;
  for (std::size_t rank = 0; rank < unit_of.size(); ++rank) {
    const std::size_t group = numbers.try_emplace(keys[rank], numbers.size()).first->second;
    grouping.units.resize(numbers.size());
    const auto unit = static_cast<std::size_t>(unit_of[rank]);
    if (unit == index_of_unit.size()) {
      index_of_unit.push_back(static_cast<Rank>(grouping.units[group].size()));
      grouping.units[group].push_back(unit_of[rank]);
    }
    grouping.group_of.push_back(static_cast<Rank>(group));
    grouping.index_of.push_back(index_of_unit[unit]);
  }
  grouping.owners = std::ranges::min_element(grouping.units, {}, &std::vector<Rank>::size)->size();
  return grouping;
}

/// Returns a hash of the tree in which canonical order adds these values. Like a floating-point sum, it does
/// not depend on the order of two summands, but on how they are grouped.
std::uint64_t tree_of(std::span<const std::uint64_t> values, std::span<const Rank> which) {
  return base::canonical_sum(
      static_cast<std::uint32_t>(which.size()),
      [&](std::uint32_t i) { return values[static_cast<std::size_t>(which[i])]; },
      [](std::uint64_t a, std::uint64_t b) {
        return base::mix(base::mix(std::min(a, b) + 1) ^ std::max(a, b) * 0x9e3779b97f4a7c15ULL);
      });
}

bool levels_add_in_canonical_order(const Topology& topology) {
  std::vector<std::uint64_t> sums(topology.node_of.size());
  for (std::size_t rank = 0; rank < sums.size(); ++rank) sums[rank] = base::mix(rank + 1);
  const std::uint64_t canonical = tree_of(sums, all_ranks(topology.ranks()));
  for (const Grouping& level : topology.inner) {
    std::vector<std::uint64_t> of_groups;
    for (const std::vector<Rank>& units : level.units) of_groups.push_back(tree_of(sums, units));
    sums = std::move(of_groups);
  }
  return tree_of(sums, all_ranks(topology.top_groups())) == canonical;
}

/// Returns "1 node", "3 nodes" or "2 to 4 nodes".
std::string amount_of(std::string_view unit, std::size_t least, std::size_t most) {
  if (least != most) return fmt::format("{} to {} {}s", least, most, unit);
  return fmt::format("{} {}{}", most, unit, most == 1 ? "" : "s");
}

}  // namespace

std::size_t Grouping::largest() const {
  return std::ranges::max_element(units, {}, &std::vector<Rank>::size)->size();
}

Rank Topology::largest() const {
  return *std::ranges::max_element(sizes);
}

// bf16 has the range of fp32. The sum of a group could overflow fp16 although the result does not, so fp16 is
// rounded only where the result is the average of the groups' averages. That form also leaves equal values
// unchanged, such as frozen weights.
std::optional<GroupRounding> Topology::group_rounding(DType type, Op op, Order order) const {
  if (!has_levels() || order == Order::canonical) return std::nullopt;
  if (type == DType::bf16 && op == Op::sum) return GroupRounding{};
  if (op != Op::average) return std::nullopt;
  const Rank size = top_group_sizes.front();
  if (is_half(type) && std::ranges::count(top_group_sizes, size) == top_groups())
    return GroupRounding{.before = static_cast<std::uint64_t>(size), .after = top_group_sizes.size()};
  if (type == DType::bf16) return GroupRounding{.after = node_of.size()};
  return std::nullopt;
}

std::size_t Topology::shares(std::size_t level) const {
  std::size_t product = 1;
  for (; level < inner.size(); ++level) product *= inner[level].owners;
  return product;
}

std::size_t Topology::first_share(Rank rank, std::size_t level) const {
  std::size_t first = 0;
  for (std::size_t below = 0; below < level; ++below) first += inner[below].index(rank) * shares(below + 1);
  return first;
}

base::Range Topology::slice_of(std::size_t owner, Rank rank, std::size_t level,
                               std::span<const std::size_t> bounds) const {
  const std::size_t count = shares(level + 1);
  const std::size_t first = first_share(rank, level) + owner * count;
  return {bounds[first], bounds[first + count]};
}

bool Topology::has_share(Rank rank) const {
  return std::ranges::all_of(inner,
                             [rank](const Grouping& level) { return level.index(rank) < level.owners; });
}

Rank Topology::consecutive_ranks() const {
  const Rank k = top_group_sizes.front();
  for (Rank rank = 0; rank < ranks(); ++rank) {
    if (top_group_of(rank) != rank / k) return 1;
  }
  return k;
}

std::string Topology::describe() const {
  const auto count = [](Rank number) { return static_cast<std::size_t>(number); };
  const std::string of_node = amount_of("rank", count(std::ranges::min(sizes)), count(largest()));
  if (sites == 1) return fmt::format("{} of {}", amount_of("node", sizes.size(), sizes.size()), of_node);
  const std::string of_site =
      sites == nodes() ? "1 node" : amount_of("node", inner.back().owners, inner.back().largest());
  return fmt::format("{} sites of {} of {}", sites, of_site, of_node);
}

Topology topology_of(const std::vector<std::int32_t>& nodes, const std::vector<std::int32_t>& sites) {
  Topology topology;
  Grouping by_node = group_by(nodes, all_ranks(static_cast<Rank>(nodes.size())));
  by_node.is_of_nodes = true;
  for (const std::vector<Rank>& ranks : by_node.units)
    topology.sizes.push_back(static_cast<Rank>(ranks.size()));
  topology.node_of = by_node.group_of;
  topology.local_rank_of = by_node.index_of;
  topology.inner.push_back(std::move(by_node));
  if (!sites.empty()) {
    topology.inner.push_back(group_by(sites, topology.node_of));
    topology.sites = static_cast<Rank>(topology.inner.back().units.size());
  }
  std::erase_if(topology.inner,
                [](const Grouping& level) { return level.units.size() == 1 || level.largest() == 1; });
  topology.top_group_sizes.resize(static_cast<std::size_t>(topology.top_groups()));
  for (Rank rank = 0; rank < topology.ranks(); ++rank)
    ++topology.top_group_sizes[static_cast<std::size_t>(topology.top_group_of(rank))];
  topology.canonical = levels_add_in_canonical_order(topology);
  return topology;
}

std::vector<Rank> all_ranks(Rank ranks) {
  std::vector<Rank> all(static_cast<std::size_t>(ranks));
  std::iota(all.begin(), all.end(), 0);
  return all;
}

Level level_of(std::vector<Rank> ranks, Rank own) {
  const auto index = static_cast<std::size_t>(std::ranges::find(ranks, own) - ranks.begin());
  const std::size_t owners = ranks.size();
  return {.ranks = std::move(ranks), .own = index, .owners = owners};
}

Level level_of_all(Rank ranks, Rank own) {
  return level_of(all_ranks(ranks), own);
}

// Ranks are ordered by their units, not by their numbers. Otherwise two rails could add in different orders.
Levels levels_of(const Topology& topology, Rank own) {
  Levels levels;
  std::vector<Rank> same_slice = all_ranks(topology.ranks());
  for (const Grouping& grouping : topology.inner) {
    Level& level = levels.emplace_back(Level{.ranks = std::vector<Rank>(grouping.size_around(own)),
                                             .own = grouping.index(own),
                                             .owners = grouping.owners});
    for (const Rank rank : same_slice) {
      if (grouping.group(rank) == grouping.group(own)) level.ranks[grouping.index(rank)] = rank;
    }
    if (!level.is_owner()) return levels;
    std::erase_if(same_slice, [&](Rank rank) { return grouping.index(rank) != level.own; });
  }
  std::ranges::sort(same_slice, {}, [&](Rank rank) { return topology.top_group_of(rank); });
  levels.push_back(level_of(std::move(same_slice), own));
  return levels;
}

}  // namespace tutti::collectives
