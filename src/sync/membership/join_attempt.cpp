#include "membership/join_attempt.hpp"

#include <algorithm>
#include <cmath>

namespace tutti::membership {

JoinAttempt::Action JoinAttempt::decide(DownloadState download, Seconds now) {
  if (std::ranges::all_of(peers, [this](const Peer& peer) { return is_gone(peer); }))
    return Action::take_over;
  if (is_spare && has_roll_call) return Action::answer;
  // Two join requests must have failed, so that one lost packet does not turn a process away. A former rank,
  // or a process that has begun a download, has been reachable before.
  if (was_turned_away && is_turned_away() && !has_been_rank && download == DownloadState::none)
    return Action::fail_unreachable;
  // A download fills the link, so probes may time out although they have succeeded before the download.
  if (is_welcome() || download == DownloadState::running) {
    give_up_at = Seconds::max();
    return is_welcome() ? action_when_welcome(now) : Action::wait;
  }
  if (!obstacle()) return Action::wait;
  // A former rank waits for the end of a network partition, however long that takes.
  give_up_at = std::min(give_up_at, now + rules.max_wait);
  return !has_been_rank && is_run_alive() && now > give_up_at ? Action::fail_by_timeout
                                                              : Action::warn_and_wait;
}

JoinAttempt::Action JoinAttempt::action_when_welcome(Seconds now) const {
  // If too few ranks are left, nobody trains, so there is no training to interrupt and no model to follow.
  const bool is_needed = std::ranges::count_if(peers, &Peer::is_linked) <
                         std::min<std::ptrdiff_t>(rules.min_ranks, std::ssize(peers));
  if (is_needed) return Action::answer;
  const bool has_room = rules.max_ranks == 0 || std::ssize(peers) < rules.max_ranks || has_roll_call;
  // Back off after repeated exclusions. Their cause probably persists, and each attempt interrupts the ranks.
  const Seconds back_off =
      std::min(retry_interval() * (std::exp2(std::max(0, exclusions - 1)) - 1), 3 * host_timeout);
  return has_room && now >= began_at + back_off ? Action::download : Action::wait;
}

bool JoinAttempt::should_repeat_request(Seconds now) {
  constexpr double max_slowdown = 16;
  if (std::ranges::all_of(peers, [this](const Peer& peer) { return peer.is_linked() || is_gone(peer); })) {
    request_interval = retry_interval();
    return false;
  }
  // Leave a request open for longer than reply_timeout(). Otherwise is_gone() could never become true.
  const bool awaits_reply = std::ranges::any_of(peers, [](const Peer& peer) { return !peer.reaches_us; }) &&
                            now < requested_at + 2 * reply_timeout();
  if (awaits_reply || now < requested_at + request_interval) return false;
  request_interval = std::min(2 * request_interval, max_slowdown * retry_interval());
  return true;
}

bool JoinAttempt::is_gone(const Peer& peer) const {
  const Liveness liveness = peer.finding.liveness;
  if (peer.has_left || (liveness == Liveness::ended && trusts_loopback)) return true;
  if (peer.reaches_us || liveness == Liveness::alive || liveness == Liveness::unknown) return false;
  const bool is_refused = liveness == Liveness::ended || liveness == Liveness::refused;
  return polled_at - requested_at >= reply_timeout() &&
         (is_refused || polled_at - peer.last_sign_of_life >= rules.max_wait);
}

/// Whether this process and all ranks that are left can reach each other.
bool JoinAttempt::is_welcome() const {
  if (std::ranges::none_of(peers, &Peer::is_linked)) return false;
  // A dead rank is no obstacle, because the live ranks will evict it. During a roll call, the same holds for
  // a rank that neither replies nor answers probes.
  return std::ranges::all_of(peers, [this](const Peer& peer) {
    const Liveness liveness = peer.finding.liveness;
    const bool is_absent =
        has_roll_call && !peer.reaches_us && liveness != Liveness::alive && liveness != Liveness::unknown;
    return peer.is_linked() || liveness == Liveness::ended || is_absent || is_gone(peer);
  });
}

bool JoinAttempt::is_turned_away() const {
  return std::ranges::all_of(peers, [](const Peer& peer) {
    return peer.finding.liveness == Liveness::alive && peer.reaches_us == false;
  });
}

bool JoinAttempt::is_run_alive() const {
  return std::ranges::any_of(
      peers, [](const Peer& peer) { return peer.finding.liveness == Liveness::alive || peer.reaches_us; });
}

std::optional<JoinAttempt::Obstacle> JoinAttempt::obstacle() const {
  for (std::size_t rank = 0; rank < peers.size(); ++rank) {
    const Peer& peer = peers[rank];
    const Liveness liveness = peer.finding.liveness;
    if (peer.reaches_us == false) return Obstacle{Obstacle::Kind::cannot_reach_us, rank};
    if (polled_at - peer.last_sign_of_life < retry_interval() && liveness != Liveness::alive) continue;
    if (liveness == Liveness::unreachable || (liveness == Liveness::refused && peer.reaches_us))
      return Obstacle{Obstacle::Kind::cannot_be_reached, rank};
    if (!peer.reaches_us && (liveness == Liveness::alive || liveness == Liveness::mute) &&
        polled_at - requested_at >= reply_timeout())
      return Obstacle{Obstacle::Kind::does_not_reply, rank};
  }
  return {};
}

}  // namespace tutti::membership
