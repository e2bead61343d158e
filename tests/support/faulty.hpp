#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "transport/transport.hpp"

namespace tutti {

/// The faults that a faulty transport simulates. They depend only on the seed.
struct FaultPlan {
  std::uint64_t fail_at = 0;  ///< the number of the post or test that throws PeerLostError, from 1; 0: none
  std::uint32_t delay_turns =
      0;  ///< largest number of tests for which a completed message is reported as incomplete
  std::uint64_t seed = 1;
  /// If set, it replaces Transport::lost_ranks(), so that a test can choose the moment at which a rank ends.
  std::function<std::vector<Rank>()> lost_ranks = {};
};

/// Returns a transport that delays messages and fails, wherever a real network could.
/// If `calls` is given, it counts posts and tests, so that a test can try every value of fail_at.
std::unique_ptr<transport::Transport> make_faulty(std::unique_ptr<transport::Transport> below, FaultPlan plan,
                                                  std::uint64_t* calls = nullptr);

}  // namespace tutti
