#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <vector>

#include "collectives/failure_detector.hpp"
#include "collectives/signature.hpp"
#include "support/loopback.hpp"

namespace tutti::collectives {

/// The transports and failure detectors of several ranks, for operations without a Communicator. One thread
/// uses all ranks in turn, so a test decides in which order they advance.
class Endpoints {
 public:
  explicit Endpoints(Rank ranks, Protocol protocol = Protocol::eager)
      : group_(make_loopback(ranks, protocol)), calls_(static_cast<std::size_t>(ranks)) {
    for (std::size_t rank = 0; rank < calls_.size(); ++rank)
      detectors_.emplace_back(*group_.endpoints[rank], calls_[rank]);
  }

  FailureDetector& detector(Rank rank) { return detectors_[static_cast<std::size_t>(rank)]; }

  transport::Transport& transport(Rank rank) { return detector(rank).transport(); }

  /// Numbers a call of one rank.
  std::uint32_t add(Rank rank, const Call& call) { return calls_[static_cast<std::size_t>(rank)].add(call); }

 private:
  Loopback group_;
  std::vector<CallLog> calls_;
  std::deque<FailureDetector> detectors_;
};

}  // namespace tutti::collectives
