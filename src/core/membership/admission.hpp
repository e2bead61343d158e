#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "membership/ledger.hpp"
#include "membership/presence.hpp"

namespace tutti::membership {

/// Finds out, for a process outside of a generation, whether it may answer the next roll call. That would
/// interrupt training, so it must be sure that it can take part, or else that the generation is gone.
///
/// The process probes the ranks, and writes its entry to the store as a *join request*. Each rank probes the
/// process in turn, and writes a reply. So both directions are checked, and a rank that this process cannot
/// reach still shows that it is alive. While anything is wrong, the request is repeated at growing intervals.
class Admission {
 public:
  enum class Verdict : std::uint8_t {
    undecided,
    welcome,      ///< all ranks that are left can reach this process, and it can reach them
    vacant,       ///< no rank is left
    unreachable,  ///< this process can reach all ranks, but none can reach it, as behind NAT
  };

  struct Limits {
    Seconds retry;    ///< the first interval between join requests
    Seconds refused;  ///< after which a rank without a reply counts as ended if its port refuses connections
    Seconds silent;   ///< after which any rank without a sign of life does
  };

  /// `position` has the generation. `trusts_loopback` says that nobody else can write to the store, and that
  /// the handshake of a probe can succeed, so that ranks of this host that have ended prove the end of the
  /// run.
  Admission(Ledger& ledger, Presence& presence, const Position& position, const Limits& limits,
            bool trusts_loopback);

  /// Sends a join request if one is due, and reads the store once. Throws SystemError.
  Ledger::View poll();

  /// The functions below describe what the last poll() has seen.
  Verdict verdict() const;
  /// Whether any rank has shown that it is alive.
  bool is_live() const;

  bool has_roll_call() const { return has_roll_call_; }

  /// The ranks with a working link in both directions, the nearest first.
  std::vector<Entry> reachable_ranks() const;
  /// Says what keeps this process out, with advice. Empty if nothing is known to be wrong.
  std::string problem() const;

 private:
  struct Peer {
    Finding finding = {};
    std::optional<bool> reaches_us = {};  ///< its reply to the last join request
    Seconds last_sign{0};                 ///< of life
    bool has_left = false;                ///< see keys::departure()

    bool is_linked() const { return finding.liveness == Liveness::alive && reaches_us == true; }
  };

  bool is_gone(const Peer& peer) const;
  bool is_turned_away() const;
  void send_join_request();

  Ledger& ledger_;
  Presence& presence_;
  const Position& position_;
  const Limits limits_;
  const bool trusts_loopback_;
  const base::SteadyClock clock_;
  std::vector<Peer> peers_;                  ///< by rank
  std::optional<std::size_t> join_request_;  ///< the number of the last one
  Seconds requested_at_{0};
  Seconds polled_at_{0};
  Seconds interval_;
  bool was_turned_away_ = false;  ///< at the join request before the last
  bool has_roll_call_ = false;
};

}  // namespace tutti::membership
