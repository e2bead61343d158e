#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "support/virtual_time.hpp"
#include "tutti/communicator.hpp"

/// Runs ranks in virtual time, over links with a given latency and bandwidth. Threads are not preempted, so a
/// thread runs until it blocks. In real time, the functions that run ranks skip the test case.
namespace tutti {

struct SimulationOptions {
  std::uint64_t seed = 1;
  /// For each rank, the one-way latency of its link; a message takes the longer one of its two ends. Empty
  /// means 0.
  std::vector<Seconds> latencies = {};
  /// Returns the current time for which a byte occupies the link of its sender. Null means 0.
  std::function<double()> seconds_per_byte = {};
  double jitter = 0;         ///< largest random addition to a latency, as a fraction of it
  Seconds longest_stall{0};  ///< one wakeup in 50 is delayed by up to this time, as on a busy machine
  Seconds timeout{30};       ///< of the communicators
  /// For each rank, the lowest rank behind the same link. Empty means that each rank has a link of its own.
  std::vector<Rank> links = {};
  double inner_seconds_per_byte = 0;     ///< between ranks behind one link, whose messages have no latency
  double measured_seconds_per_byte = 0;  ///< as if the start of the job had found that; 0 for the default
  /// Returns the current time that each message takes besides its latency, whatever its size. Null means 0.
  std::function<Seconds()> added_delay = {};
};

/// The longest time for which a simulated progress engine does not poll.
inline constexpr Seconds simulated_poll_interval{0.008};

/// Runs `body` on each rank, with a background progress thread and the loopback transport. Returns the error
/// message of each rank, or "". Virtual time starts anew, and the ranks must end within 300 seconds of it.
/// Without `links`, a communicator can be split only into a copy of itself.
std::vector<std::string> simulated_errors(Rank ranks, const SimulationOptions& options,
                                          const std::function<void(Communicator&)>& body);

/// Does the same, but throws an Error with the messages of all ranks that have failed.
void run_simulated(Rank ranks, const SimulationOptions& options,
                   const std::function<void(Communicator&)>& body);

// The functions below are for the body of a simulated rank.

/// Keeps the caller busy for a while, as if it computed.
void spend(Communicator& world, Seconds duration);
/// Keeps the caller busy until `condition` is true.
void spend_until(Communicator& world, const std::function<bool()>& condition);

}  // namespace tutti
