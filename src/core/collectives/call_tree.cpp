#include "collectives/call_tree.hpp"

#include <algorithm>
#include <numeric>
#include <tuple>
#include <utility>

namespace tutti::collectives {
namespace {

/// Lists the ranks so that each group is a range, beginning with the root and its groups.
std::vector<Rank> order_from(const Topology& topology, Rank root) {
  std::vector<Rank> order(static_cast<std::size_t>(topology.ranks()));
  std::iota(order.begin(), order.end(), 0);
  std::rotate(order.begin(), order.begin() + root, order.end());
  for (const Grouping& level : topology.inner) {
    const std::size_t groups = level.units.size();
    std::ranges::stable_sort(
        order, {}, [&](Rank rank) { return (level.group(rank) + groups - level.group(root)) % groups; });
  }
  return order;
}

}  // namespace

CallTree::CallTree(const Topology& topology, Rank root, Rank rank) {
  std::vector<Rank> all = order_from(topology, root);
  const auto own = static_cast<std::size_t>(std::ranges::find(all, rank) - all.begin());
  // The range [first, last) contains this rank. It consists of units: the groups of a level, or single ranks.
  std::size_t first = 0;
  std::size_t last = all.size();
  ranks = all.size();
  for (std::size_t levels = topology.inner.size(); last - first > 1;) {
    std::vector<std::size_t> bounds;  // where each unit but the first begins, and the end
    for (std::size_t at = first + 1; at < last; ++at) {
      if (levels == 0 ||
          topology.inner[levels - 1].group(all[at]) != topology.inner[levels - 1].group(all[at - 1]))
        bounds.push_back(at);
    }
    const std::size_t units = bounds.size();
    bounds.push_back(last);
    const std::size_t head = first;
    last = bounds.front();
    const std::size_t parts = std::min(units, fan_out);
    for (std::size_t part = 0; part < parts; ++part) {
      const std::size_t begin = bounds[units * part / parts];
      const std::size_t end = bounds[units * (part + 1) / parts];
      if (own == head) children.push_back({all[begin], begin - own, end - begin});
      if (own == begin) {
        parent = all[head];
        ranks = end - begin;
      }
      if (own >= begin && own < end) std::tie(first, last) = std::pair(begin, end);
    }
    if (first == head && levels > 0) --levels;
  }
  if (rank == root) order = std::move(all);
}

}  // namespace tutti::collectives
