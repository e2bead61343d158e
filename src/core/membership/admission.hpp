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
/// It probes the ranks, and *knocks*: it writes its entry to the store. Each rank probes it in turn, and
/// writes a reply. So both directions are checked, and a rank that this process cannot reach still shows that
/// it is alive. While anything is wrong, it knocks again at growing intervals.
class Admission {
 public:
  enum class Verdict : std::uint8_t {
    undecided,
    welcome,      ///< all ranks that are left can reach this process, and it can reach them
    vacant,       ///< no rank is left
    unreachable,  ///< this process can reach all ranks, but none can reach it, as behind NAT
  };

  struct Limits {
    Seconds retry;    ///< the first interval between knocks
    Seconds refused;  ///< after which a rank without a reply counts as ended if its port refuses connections
    Seconds silent;   ///< after which any rank without a sign of life does
  };

  /// `position` has the generation. `trusts_loopback` says that nobody else can write to the store, so that
  /// ranks of this host that have ended prove the end of the run.
  Admission(Ledger& ledger, Presence& presence, const Position& position, const Limits& limits,
            bool trusts_loopback);

  /// Knocks if that is due, and reads the store once. Throws SystemError.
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
    std::optional<bool> reaches_us = {};  ///< its reply to the last knock
    Seconds last_sign{0};                 ///< of life

    bool is_linked() const { return finding.liveness == Liveness::alive && reaches_us == true; }
  };

  bool is_gone(const Peer& peer) const;
  bool is_turned_away() const;
  void knock();

  Ledger& ledger_;
  Presence& presence_;
  const Position& position_;
  const Limits limits_;
  const bool trusts_loopback_;
  const base::SteadyClock clock_;
  std::vector<Peer> peers_;  ///< by rank
  std::optional<std::size_t> knock_;
  Seconds knocked_at_{0};
  Seconds polled_at_{0};
  Seconds interval_;
  bool was_turned_away_ = false;  ///< at the knock before the last
  bool has_roll_call_ = false;
};

}  // namespace tutti::membership
