#include "membership/admission.hpp"

#include <fmt/ranges.h>

#include <algorithm>

#include "membership/watcher.hpp"

namespace tutti::membership {

Admission::Admission(Ledger& ledger, Presence& presence, const Position& position, const Limits& limits,
                     bool trusts_loopback)
    : ledger_(ledger),
      presence_(presence),
      position_(position),
      limits_(limits),
      trusts_loopback_(trusts_loopback),
      peers_(position.decision.ranks.size(), Peer{.last_sign = clock_.now()}),
      interval_(limits.retry) {
  for (const Entry& rank : position.decision.ranks) presence.open_for(rank);
  presence.forget();
}

void Admission::send_join_request() {
  was_turned_away_ = is_turned_away();
  presence_.follow_address(true);
  const std::string own = presence_.entry().encode();
  std::size_t number = join_request_ ? *join_request_ + 1 : 0;
  // Reading first skips the earlier join requests of this process too, whose replies are outdated.
  while (ledger_.look(position_, {position_.key(keys::join_request(number))}).values.front() ||
         ledger_.propose(position_.key(keys::join_request(number)), own) != own)
    ++number;
  join_request_ = number;
  requested_at_ = clock_.now();
  for (Peer& peer : peers_) peer.reaches_us.reset();
  presence_.probe(position_.decision.ranks, Seconds(0), true);
}

Ledger::View Admission::poll() {
  constexpr double max_slowdown = 16;
  const std::vector<Entry>& ranks = position_.decision.ranks;
  const bool is_settled =
      std::ranges::all_of(peers_, [this](const Peer& peer) { return peer.is_linked() || is_gone(peer); });
  // A join request needs its time to be missed, or no rank could ever count as gone.
  const bool is_awaited = std::ranges::any_of(peers_, [](const Peer& peer) { return !peer.reaches_us; }) &&
                          clock_.now() < requested_at_ + 2 * limits_.refused;
  if (is_settled) interval_ = limits_.retry;
  if (!join_request_ || (!is_settled && !is_awaited && clock_.now() >= requested_at_ + interval_)) {
    if (join_request_) interval_ = std::min(2 * interval_, max_slowdown * limits_.retry);
    send_join_request();
  }
  presence_.probe(ranks, std::min((clock_.now() - requested_at_) / 4 + Seconds(0.05), limits_.retry));

  std::vector<std::string> wanted{position_.next_key(keys::entry(0))};
  for (std::size_t rank = 0; rank < ranks.size(); ++rank)
    wanted.push_back(position_.key(keys::reply(*join_request_, presence_.name(), rank)));
  std::vector<std::size_t> doubtful;
  for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
    if (peers_[rank].has_left || peers_[rank].finding.liveness == Liveness::alive) continue;
    doubtful.push_back(rank);
    wanted.push_back(keys::departure(ranks[rank].name));
  }
  // The time is taken first. Otherwise an outage of the store would count as the silence of the ranks.
  const Seconds now = clock_.now();
  Ledger::View view = ledger_.look(position_, std::move(wanted));
  const bool has_missed_polls = polled_at_ > Seconds(0) && now - polled_at_ > limits_.refused;
  if (has_missed_polls) requested_at_ = now;
  polled_at_ = now;
  has_roll_call_ = view.values.front().has_value();
  for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
    Peer& peer = peers_[rank];
    if (peer.has_left) continue;
    const std::optional<std::string>& reply = view.values[1 + rank];
    peer.finding = presence_.finding(ranks[rank].name);
    if (has_missed_polls || peer.finding.liveness == Liveness::alive || (reply && !peer.reaches_us))
      peer.last_sign = now;
    if (reply) peer.reaches_us = *reply == keys::reaches;
  }
  for (std::size_t i = 0; i < doubtful.size(); ++i) {
    if (view.values[1 + ranks.size() + i]) peers_[doubtful[i]] = {.has_left = true};
  }
  return view;
}

bool Admission::is_gone(const Peer& peer) const {
  const Liveness liveness = peer.finding.liveness;
  if (peer.has_left || (liveness == Liveness::ended && trusts_loopback_)) return true;
  if (peer.reaches_us || liveness == Liveness::alive || liveness == Liveness::unknown) return false;
  const bool is_refused = liveness == Liveness::ended || liveness == Liveness::refused;
  return polled_at_ - requested_at_ >= limits_.refused &&
         (is_refused || polled_at_ - peer.last_sign >= limits_.silent);
}

bool Admission::is_turned_away() const {
  return std::ranges::all_of(peers_, [](const Peer& peer) {
    return peer.finding.liveness == Liveness::alive && peer.reaches_us == false;
  });
}

Admission::Verdict Admission::verdict() const {
  const auto all = [this](const auto& condition) { return std::ranges::all_of(peers_, condition); };
  if (all([this](const Peer& peer) { return is_gone(peer); })) return Verdict::vacant;
  // One lost packet must not turn a process away.
  if (was_turned_away_ && is_turned_away()) return Verdict::unreachable;
  if (std::ranges::none_of(peers_, &Peer::is_linked)) return Verdict::undecided;
  // A rank that is alive will deal with those that are not. During a roll call, it is doing so already.
  const bool is_welcome = all([this](const Peer& peer) {
    const Liveness liveness = peer.finding.liveness;
    const bool is_absent =
        has_roll_call_ && !peer.reaches_us && liveness != Liveness::alive && liveness != Liveness::unknown;
    return peer.is_linked() || liveness == Liveness::ended || is_absent || is_gone(peer);
  });
  return is_welcome ? Verdict::welcome : Verdict::undecided;
}

bool Admission::is_live() const {
  return std::ranges::any_of(
      peers_, [](const Peer& peer) { return peer.finding.liveness == Liveness::alive || peer.reaches_us; });
}

std::vector<Entry> Admission::reachable_ranks() const {
  std::vector<std::size_t> order;
  for (std::size_t rank = 0; rank < peers_.size(); ++rank) {
    if (peers_[rank].is_linked()) order.push_back(rank);
  }
  std::ranges::stable_sort(order, {}, [this](std::size_t rank) { return peers_[rank].finding.duration; });
  std::vector<Entry> ranks;
  for (const std::size_t rank : order) ranks.push_back(position_.decision.ranks[rank]);
  return ranks;
}

std::string Admission::problem() const {
  constexpr std::string_view advice =
      "All processes must be able to connect to each other: open TUTTI_PORTS in the firewalls, or behind NAT "
      "use an overlay network "
      "such as Nebula or WireGuard; see docs/elastic.md";
  const auto addresses = [](const Entry& entry) {
    return fmt::format("{}, port {}", fmt::join(entry.contact.hosts, " or "), entry.presence.outside);
  };
  for (std::size_t rank = 0; rank < peers_.size(); ++rank) {
    const Entry& entry = position_.decision.ranks[rank];
    const Peer& peer = peers_[rank];
    const Liveness liveness = peer.finding.liveness;
    if (peer.reaches_us == false)
      return fmt::format("the process ({}) cannot connect to this one at {}. {}", entry.contact.location,
                         addresses(presence_.entry()), advice);
    if (polled_at_ - peer.last_sign < limits_.retry && liveness != Liveness::alive) continue;
    if (liveness == Liveness::unreachable || (liveness == Liveness::refused && peer.reaches_us))
      return fmt::format("cannot connect to the process ({}) at {}. {}", entry.contact.location,
                         addresses(entry), advice);
    if (!peer.reaches_us && (liveness == Liveness::alive || liveness == Liveness::mute) &&
        polled_at_ - requested_at_ >= limits_.refused)
      return fmt::format(
          "the process ({}) does not reply through the store; it may be stopped, or unable to reach the "
          "store",
          entry.contact.location);
  }
  return "";
}

}  // namespace tutti::membership
