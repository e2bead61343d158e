#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "base/clock.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/roll_call.hpp"

namespace tutti::membership {

enum class DownloadState : std::uint8_t {
  none,     ///< no download has begun
  running,  ///< the download has sources, and has not caught up with them
  idle,     ///< the download has caught up, or has no source
};

/// What a process outside of a generation knows about the ranks, and the rules that decide whether the
/// process may answer the next roll call. An answer interrupts training, so the process must be sure either
/// that it can take part, or that all ranks are gone. Nothing here communicates or reads a clock. Admission
/// fills in the observations and carries out the decisions.
struct JoinAttempt {
  /// What is known about one rank.
  struct Peer {
    Finding finding = {};
    std::optional<bool> reaches_us = {};  ///< the rank's reply to the last join request
    Seconds last_sign_of_life{0};
    bool has_left = false;  ///< see keys::departure()

    bool is_linked() const { return finding.liveness == Liveness::alive && reaches_us == true; }
  };

  /// Why the process cannot join yet.
  struct Obstacle {
    enum class Kind : std::uint8_t { cannot_reach_us, cannot_be_reached, does_not_reply };

    Kind kind;
    std::size_t rank;
  };

  enum class Action : std::uint8_t {
    wait,
    warn_and_wait,  ///< there is an Obstacle
    download,       ///< download the model, and answer the roll call once the download is idle
    answer,
    take_over,         ///< answer the roll call, since no rank is left
    fail_unreachable,  ///< this process can reach all ranks, but no rank can reach it, as behind NAT
    fail_by_timeout,
  };

  /// Call this function after each new observation.
  Action decide(DownloadState download, Seconds now);

  /// Whether to send the join request again. While some link does not work, the intervals between requests
  /// grow.
  bool should_repeat_request(Seconds now);
  /// Whether every rank is reachable, but has replied that it cannot reach this process.
  bool is_turned_away() const;
  /// Whether any rank has shown that it is alive.
  bool is_run_alive() const;
  std::optional<Obstacle> obstacle() const;

  /// The first interval between join requests.
  Seconds retry_interval() const { return host_timeout / 20; }

  /// After this time without a reply, a rank whose port refuses connections counts as ended. Any other rank
  /// counts as ended only after Rules::max_wait without a sign of life.
  Seconds reply_timeout() const { return host_timeout / 4; }

  Rules rules = {};
  Seconds host_timeout{20};
  /// Whether a closed port on this node proves that the rank has ended. This requires that no other node can
  /// write to the store, and that this process has the same handshake settings as the run.
  bool trusts_loopback = false;
  bool is_spare = false;
  bool has_been_rank = false;
  int exclusions = 0;  ///< how many roll calls have left this process out since its last step
  Seconds began_at{0};

  std::vector<Peer> peers = {};  ///< by rank
  bool has_roll_call = false;    ///< whether another process has begun the next roll call
  bool was_turned_away = false;  ///< is_turned_away() for the previous join request
  Seconds requested_at{0};
  Seconds polled_at{0};

  Seconds request_interval = retry_interval();
  Seconds give_up_at = Seconds::max();

 private:
  bool is_gone(const Peer& peer) const;
  bool is_welcome() const;
  Action action_when_welcome(Seconds now) const;
};

}  // namespace tutti::membership
