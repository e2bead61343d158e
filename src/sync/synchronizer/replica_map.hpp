#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "collectives/topology.hpp"
#include "methods/policies/policy.hpp"

namespace tutti::synchronizer {

/// Says which ranks of a communicator form a replica. Replicas are numbered by their lowest ranks.
class ReplicaMap {
 public:
  /// Each rank is a replica.
  explicit ReplicaMap(Rank ranks = 0);
  ReplicaMap(const collectives::Topology& topology, methods::ReplicaScope scope);

  Rank count() const { return static_cast<Rank>(sizes_.size()); }

  /// Whether any replica has several ranks.
  bool has_groups() const { return sizes_.size() < replica_of_.size(); }

  Rank replica_of(std::size_t rank) const { return replica_of_[rank]; }

  /// The number of ranks in the replica that contains `rank`.
  Rank size_around(std::size_t rank) const { return sizes_[static_cast<std::size_t>(replica_of(rank))]; }

  /// Takes a value for each rank, and returns for each rank the largest value in its replica.
  std::vector<double> largest_of(std::span<const double> values) const;

  std::uint32_t hash() const;

 private:
  std::vector<Rank> replica_of_;
  std::vector<Rank> sizes_;
};

}  // namespace tutti::synchronizer
