#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "collectives/call.hpp"
#include "collectives/runtime.hpp"
#include "schedule/cost.hpp"

namespace tutti::collectives {

/// Selects the algorithm and the segments of the backend `p2p`. Of the valid algorithms, it selects the one
/// with the shortest predicted time. If a call requires a fixed order, an algorithm is valid only after
/// schedule::check() has proved it canonical for this rank count.
///
/// Predictions rely on one short measurement at startup, which can be far off on a loaded machine. So large
/// inter-node calls are restricted to algorithms that are nearly bandwidth-optimal, as computed from the
/// bytes on their busiest link.
///
/// It sends no messages and gives the same answers on every rank, so it also serves to predict a job that
/// does not run.
class AlgorithmSelector {
 public:
  /// Segments in flight between nearby nodes. They keep the network busy while this rank reduces; more would
  /// only wait in socket buffers.
  static constexpr std::uint32_t min_remote_segments = 8;

  /// Uses measured latency and bandwidth if available. `runtime` must outlive the object. Predictions set
  /// `proved_ranks` to verify the reduction order on fewer ranks than `ranks`, which is cheaper.
  AlgorithmSelector(const Runtime& runtime, Rank ranks, std::optional<Rank> proved_ranks = {});

  /// Declares that the ranks are on several nodes, with this cost of messages between them, and how many
  /// consecutive ranks share such a link. This also determines the size of segments.
  void set_remote(const schedule::LinkCost& link, Rank ranks_per_node = 1) {
    remote_ = true;
    remote_link_ = link;
    ranks_per_node_ = ranks_per_node;
  }

  const schedule::LinkCost& local_link() const { return local_link_; }

  const schedule::LinkCost& remote_link() const { return remote_link_; }

  /// The number of segments in flight that the measured latency and rate between nodes need.
  std::uint32_t segments_to_fill_link() const;

  /// Whether the call allows any order, or its algorithm adds in canonical order. The first call for an
  /// algorithm runs the checker.
  bool keeps_order(const Call& call);
  /// The duration with the algorithm that the call names, or else with the fastest one. It is that of all
  /// calls of Call::link_use.
  Seconds predict(const Call& call);
  /// As in Backend.
  AlgorithmChoice choose(const Call& call);
  std::vector<AlgorithmChoice> choices(const Call& call);
  /// Describes the selected algorithm, and its rounds, blocks and segments on a rank. `where` follows its
  /// name.
  std::string describe(const Call& call, Rank rank, std::string_view where);

  /// The size of segments in bytes, as Geometry expects it, for a call that names its algorithm.
  std::uint64_t segment_for(const schedule::Schedule& schedule, const Call& call) const;
  /// The number of segments in flight.
  std::uint32_t in_flight(const AlgorithmChoice& choice) const;

  /// The arguments of the cost model for a call that names its algorithm.
  schedule::NetworkModel network_for(const Call& call) const;
  schedule::Segments segments_of(const schedule::Schedule& schedule, const Call& call) const;

 private:
  bool is_canonical(const schedule::Algorithm& algorithm, Rank root, std::uint32_t radix);
  bool is_eligible(const schedule::Algorithm& algorithm) const;
  double busiest_link(const Call& named) const;
  double link_limit(const Call& call);

  const base::CoreOptions& options_;
  Rank ranks_;
  Rank proved_ranks_;
  bool remote_ = false;
  Rank ranks_per_node_ = 1;
  schedule::LinkCost local_link_;
  schedule::LinkCost remote_link_;
  /// Results of the checker: whether (algorithm, (root, radix)) is canonical.
  std::map<std::pair<const schedule::Algorithm*, std::pair<Rank, std::uint32_t>>, bool> canonical_;
};

}  // namespace tutti::collectives
