// Tests when a newcomer may join. The tests make up the observations, so they need neither ranks nor time.
#include "membership/join_attempt.hpp"

#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::membership;

namespace {

using Action = JoinAttempt::Action;
using Peer = JoinAttempt::Peer;

Peer peer_with(Liveness liveness, std::optional<bool> reaches_us = {}) {
  return {.finding = {.liveness = liveness}, .reaches_us = reaches_us};
}

Peer linked_peer() {
  return peer_with(Liveness::alive, true);
}

/// The attempt and its first request begin at time 0. A reply may take 5 s, and the longest wait is 300 s.
JoinAttempt attempt_with(std::vector<Peer> peers) {
  return {.host_timeout = Seconds(20), .peers = std::move(peers)};
}

Action action_at(JoinAttempt& attempt, double seconds, DownloadState download = DownloadState::none) {
  attempt.polled_at = Seconds(seconds);
  return attempt.decide(download, Seconds(seconds));
}

}  // namespace

TEST_CASE("a newcomer downloads only when it and all live ranks can reach each other") {
  JoinAttempt attempt = attempt_with({linked_peer(), peer_with(Liveness::alive)});
  CHECK(action_at(attempt, 1) == Action::wait);
  CHECK(action_at(attempt, 6) == Action::warn_and_wait);
  CHECK(attempt.obstacle().value().kind == JoinAttempt::Obstacle::Kind::does_not_reply);
  CHECK(attempt.obstacle().value().rank == 1);
  attempt.peers[1] = peer_with(Liveness::unreachable, true);
  CHECK(action_at(attempt, 7) == Action::warn_and_wait);
  CHECK(attempt.obstacle().value().kind == JoinAttempt::Obstacle::Kind::cannot_be_reached);
  for (const Peer& peer : {linked_peer(), peer_with(Liveness::ended), Peer{.has_left = true}}) {
    attempt.peers[1] = peer;
    CHECK(action_at(attempt, 8) == Action::download);
  }
}

TEST_CASE("a newcomer does not wait for a silent rank that a roll call is about to evict") {
  JoinAttempt attempt = attempt_with({linked_peer(), peer_with(Liveness::unreachable)});
  CHECK(action_at(attempt, 2) == Action::warn_and_wait);
  attempt.has_roll_call = true;
  CHECK(action_at(attempt, 2) == Action::download);
}

TEST_CASE("a newcomer takes over a run only when no rank can be alive") {
  const auto takes_over_at = [](const Peer& peer, double seconds, bool trusts_loopback = false) {
    JoinAttempt attempt = attempt_with({{.has_left = true}, peer});
    attempt.trusts_loopback = trusts_loopback;
    return action_at(attempt, seconds) == Action::take_over;
  };
  CHECK(takes_over_at({.has_left = true}, 0));
  CHECK(takes_over_at(peer_with(Liveness::ended), 0, true));
  for (const Liveness closed : {Liveness::ended, Liveness::refused}) {
    CHECK_FALSE(takes_over_at(peer_with(closed), 4));
    CHECK(takes_over_at(peer_with(closed), 5));
    CHECK_FALSE(takes_over_at(peer_with(closed, false), 1000));  // a reply is a sign of life
  }
  for (const Liveness silent : {Liveness::mute, Liveness::unreachable}) {
    CHECK_FALSE(takes_over_at(peer_with(silent), 299));
    CHECK(takes_over_at(peer_with(silent), 300));
  }
  CHECK_FALSE(takes_over_at(peer_with(Liveness::alive), 1000));
  CHECK_FALSE(takes_over_at(peer_with(Liveness::unknown), 1000));
}

TEST_CASE("a full generation is not interrupted, and a spare answers a roll call without a download") {
  JoinAttempt attempt = attempt_with({linked_peer(), linked_peer()});
  attempt.rules.max_ranks = 2;
  CHECK(action_at(attempt, 1000) == Action::wait);
  attempt.has_roll_call = true;
  CHECK(action_at(attempt, 1000) == Action::download);
  attempt.is_spare = true;
  CHECK(action_at(attempt, 1000) == Action::answer);
}

TEST_CASE("a process that was excluded backs off, unless the run has too few ranks without it") {
  const auto [exclusions, back_off] = GENERATE(table<int, double>({{2, 1}, {3, 3}, {4, 7}, {20, 60}}));
  JoinAttempt attempt = attempt_with({linked_peer(), {.has_left = true}});
  attempt.exclusions = exclusions;
  CHECK(action_at(attempt, back_off - 0.1) == Action::wait);
  CHECK(action_at(attempt, back_off) == Action::download);
  attempt.rules.min_ranks = 2;
  CHECK(action_at(attempt, 0, DownloadState::running) == Action::answer);
}

TEST_CASE("a process that no rank can reach fails at the second request, unless it was reachable before") {
  JoinAttempt attempt = attempt_with({peer_with(Liveness::alive, false)});
  CHECK(action_at(attempt, 1) == Action::warn_and_wait);
  attempt.was_turned_away = true;
  CHECK(action_at(attempt, 2) == Action::fail_unreachable);
  CHECK(attempt.obstacle().value().kind == JoinAttempt::Obstacle::Kind::cannot_reach_us);
  CHECK(action_at(attempt, 2, DownloadState::idle) == Action::warn_and_wait);
  attempt.has_been_rank = true;
  CHECK(action_at(attempt, 1000) == Action::warn_and_wait);
}

TEST_CASE("a newcomer gives up after the longest wait, which a running download restarts") {
  JoinAttempt attempt = attempt_with({linked_peer(), peer_with(Liveness::alive, false)});
  CHECK(action_at(attempt, 10) == Action::warn_and_wait);
  CHECK(action_at(attempt, 310) == Action::warn_and_wait);
  CHECK(action_at(attempt, 311) == Action::fail_by_timeout);
  CHECK(action_at(attempt, 312, DownloadState::running) == Action::wait);
  CHECK(action_at(attempt, 313, DownloadState::idle) == Action::warn_and_wait);
  CHECK(action_at(attempt, 614, DownloadState::idle) == Action::fail_by_timeout);
}

TEST_CASE("join requests are repeated at growing intervals, and only while something is wrong") {
  const auto intervals_with = [](const Peer& peer) {
    JoinAttempt attempt = attempt_with({peer});
    std::vector<double> intervals;
    for (Seconds now{0}; now < Seconds(50); now += Seconds(1)) {
      if (!attempt.should_repeat_request(now)) continue;
      intervals.push_back((now - attempt.requested_at).count());
      attempt.requested_at = now;
    }
    return intervals;
  };
  CHECK(intervals_with(linked_peer()).empty());
  CHECK(intervals_with(peer_with(Liveness::alive, false)) == std::vector<double>{1, 2, 4, 8, 16, 16});
  CHECK(intervals_with(peer_with(Liveness::alive)) == std::vector<double>{10, 10, 10, 10});
}
