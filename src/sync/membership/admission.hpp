#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "base/log.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/join_attempt.hpp"
#include "membership/join_download.hpp"
#include "membership/ledger.hpp"

namespace tutti::membership {

/// How a process outside of a generation enters the next roll call: not yet, together with the live ranks, or
/// as a takeover because all ranks are gone.
enum class Opening : std::uint8_t { none, beside_ranks, without_ranks };

/// Does the communication for a process that wants to join a generation. JoinAttempt makes the decisions.
///
/// The process probes the ranks, and writes its Entry to the store as a *join request*. Each rank probes the
/// process in turn, and writes a reply to the store. This checks both directions of each link. A reply also
/// shows that a rank is alive even if the process cannot reach that rank.
class Admission {
 public:
  /// `position` is the generation to join. `attempt` has the settings, and no observations yet.
  Admission(Ledger& ledger, ControlEndpoint& endpoint, const Position& position, JoinAttempt attempt);

  /// Sends a join request if one is due, and reads the store once. Throws SystemError.
  Ledger::View poll();

  bool is_run_alive() const { return attempt_.is_run_alive(); }

  /// Carries out the decision that follows from the last poll(). Returns Opening::none if the process has to
  /// wait, and throws if the process cannot join.
  Opening act(JoinDownload& download, const base::Log& log);

 private:
  void send_join_request();
  /// The ranks with a working link in both directions, the nearest first.
  std::vector<Entry> reachable_ranks() const;
  /// Describes JoinAttempt::obstacle(), with advice.
  std::string describe_obstacle() const;

  Ledger& ledger_;
  ControlEndpoint& endpoint_;
  const Position& position_;
  const base::SteadyClock clock_;
  JoinAttempt attempt_;
  std::optional<std::size_t> join_request_;  ///< the number of the last join request
  std::set<std::string> warnings_;           ///< the warnings that have been logged
};

}  // namespace tutti::membership
