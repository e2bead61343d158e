#include "synchronizer/replica_map.hpp"

#include <algorithm>
#include <limits>

#include "base/random.hpp"

namespace tutti::synchronizer {

ReplicaMap::ReplicaMap(Rank ranks)
    : replica_of_(collectives::all_ranks(ranks)), sizes_(replica_of_.size(), 1) {}

ReplicaMap::ReplicaMap(const collectives::Topology& topology, methods::ReplicaScope scope)
    : replica_of_(collectives::all_ranks(topology.ranks())) {
  if (scope == methods::ReplicaScope::node) replica_of_ = topology.node_of;
  if (scope == methods::ReplicaScope::site) {
    for (Rank& each : replica_of_) each = topology.sites > 1 ? topology.top_group_of(each) : 0;
  }
  sizes_.resize(static_cast<std::size_t>(std::ranges::max(replica_of_)) + 1);
  for (const Rank replica : replica_of_) ++sizes_[static_cast<std::size_t>(replica)];
}

std::vector<double> ReplicaMap::largest_of(std::span<const double> values) const {
  std::vector<double> by_replica(sizes_.size(), std::numeric_limits<double>::lowest());
  for (std::size_t rank = 0; rank < values.size(); ++rank) {
    double& largest = by_replica[static_cast<std::size_t>(replica_of(rank))];
    largest = std::max(largest, values[rank]);
  }
  std::vector<double> by_rank;
  for (const Rank replica : replica_of_) by_rank.push_back(by_replica[static_cast<std::size_t>(replica)]);
  return by_rank;
}

std::uint32_t ReplicaMap::hash() const {
  std::uint64_t hash = 1;
  for (const Rank replica : replica_of_) hash = base::mix(hash + static_cast<std::uint64_t>(replica));
  return static_cast<std::uint32_t>(hash);
}

}  // namespace tutti::synchronizer
