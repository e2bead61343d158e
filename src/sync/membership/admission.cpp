#include "membership/admission.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "base/error.hpp"
#include "membership/watcher.hpp"

namespace tutti::membership {

Admission::Admission(Ledger& ledger, ControlEndpoint& endpoint, const Position& position, JoinAttempt attempt)
    : ledger_(ledger), endpoint_(endpoint), position_(position), attempt_(std::move(attempt)) {
  attempt_.began_at = clock_.now();
  attempt_.peers.assign(position.decision.ranks.size(), {.last_sign_of_life = attempt_.began_at});
  for (const Entry& rank : position.decision.ranks) endpoint.open_for(rank);
  endpoint.forget();
}

void Admission::send_join_request() {
  attempt_.was_turned_away = attempt_.is_turned_away();
  endpoint_.follow_address(true);
  const std::string own = endpoint_.entry().encode();
  std::size_t number = join_request_ ? *join_request_ + 1 : 0;
  // Reading before proposing also skips the earlier join requests of this process, whose replies are
  // outdated.
  while (ledger_.look(position_, {position_.key(keys::join_request(number))}).values.front() ||
         ledger_.propose(position_.key(keys::join_request(number)), own) != own)
    ++number;
  join_request_ = number;
  attempt_.requested_at = clock_.now();
  for (JoinAttempt::Peer& peer : attempt_.peers) peer.reaches_us.reset();
  endpoint_.probe(position_.decision.ranks, Seconds(0), true);
}

Ledger::View Admission::poll() {
  const std::vector<Entry>& ranks = position_.decision.ranks;
  if (!join_request_ || attempt_.should_repeat_request(clock_.now())) send_join_request();
  endpoint_.probe(
      ranks, std::min((clock_.now() - attempt_.requested_at) / 4 + Seconds(0.05), attempt_.retry_interval()));

  std::vector<std::string> wanted{position_.next_key(keys::entry(0))};
  for (std::size_t rank = 0; rank < ranks.size(); ++rank)
    wanted.push_back(position_.key(keys::reply(*join_request_, endpoint_.name(), rank)));
  std::vector<std::size_t> doubtful;
  for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
    if (attempt_.peers[rank].has_left || attempt_.peers[rank].finding.liveness == Liveness::alive) continue;
    doubtful.push_back(rank);
    wanted.push_back(keys::departure(ranks[rank].name));
  }
  // The time is taken first. Otherwise an outage of the store would count as the silence of the ranks.
  const Seconds now = clock_.now();
  Ledger::View view = ledger_.look(position_, std::move(wanted));
  const bool has_missed_polls =
      attempt_.polled_at > Seconds(0) && now - attempt_.polled_at > attempt_.reply_timeout();
  if (has_missed_polls) attempt_.requested_at = now;
  attempt_.polled_at = now;
  attempt_.has_roll_call = view.values.front().has_value();
  for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
    JoinAttempt::Peer& peer = attempt_.peers[rank];
    if (peer.has_left) continue;
    const std::optional<std::string>& reply = view.values[1 + rank];
    peer.finding = endpoint_.finding(ranks[rank].name);
    if (has_missed_polls || peer.finding.liveness == Liveness::alive || (reply && !peer.reaches_us))
      peer.last_sign_of_life = now;
    if (reply) peer.reaches_us = *reply == keys::reaches;
  }
  for (std::size_t i = 0; i < doubtful.size(); ++i) {
    if (view.values[1 + ranks.size() + i]) attempt_.peers[doubtful[i]] = {.has_left = true};
  }
  return view;
}

Opening Admission::act(JoinDownload& download, const base::Log& log) {
  using Action = JoinAttempt::Action;
  const Action action = attempt_.decide(download.state(), clock_.now());
  if (action == Action::take_over) return Opening::without_ranks;
  if (action == Action::answer) return Opening::beside_ranks;
  if (action == Action::wait) return Opening::none;
  if (action == Action::download) {
    download.update_sources(position_.decision, reachable_ranks());
    return download.state() == DownloadState::running ? Opening::none : Opening::beside_ranks;
  }
  const std::string obstacle = describe_obstacle();
  base::require(action != Action::fail_unreachable, "this process cannot join the run: {}", obstacle);
  if (warnings_.insert(obstacle).second) log(base::Level::warning, "waiting to join the run: {}", obstacle);
  if (action == Action::fail_by_timeout)
    base::fail<TimeoutError>("this process could not join the run within {:g} s: {}",
                             attempt_.rules.max_wait.count(), obstacle);
  return Opening::none;
}

std::vector<Entry> Admission::reachable_ranks() const {
  std::vector<std::size_t> order;
  for (std::size_t rank = 0; rank < attempt_.peers.size(); ++rank) {
    if (attempt_.peers[rank].is_linked()) order.push_back(rank);
  }
  std::ranges::stable_sort(order, {},
                           [this](std::size_t rank) { return attempt_.peers[rank].finding.duration; });
  std::vector<Entry> ranks;
  for (const std::size_t rank : order) ranks.push_back(position_.decision.ranks[rank]);
  return ranks;
}

std::string Admission::describe_obstacle() const {
  constexpr std::string_view advice =
      "All processes must be able to connect to each other: open TUTTI_PORTS in the firewalls, or behind NAT "
      "use an overlay network such as Nebula or WireGuard; see docs/guides/fault-tolerance.md";
  const auto addresses = [](const Entry& entry) {
    return fmt::format("{}, port {}", fmt::join(entry.contact.hosts, " or "), entry.control.outside);
  };
  const auto [kind, rank] = attempt_.obstacle().value();
  const Entry& entry = position_.decision.ranks[rank];
  if (kind == JoinAttempt::Obstacle::Kind::cannot_reach_us)
    return fmt::format("the process ({}) cannot connect to this one at {}. {}", entry.contact.location,
                       addresses(endpoint_.entry()), advice);
  if (kind == JoinAttempt::Obstacle::Kind::cannot_be_reached)
    return fmt::format("cannot connect to the process ({}) at {}. {}", entry.contact.location,
                       addresses(entry), advice);
  return fmt::format(
      "the process ({}) does not reply through the store; it may be stopped, or unable to reach the store",
      entry.contact.location);
}

}  // namespace tutti::membership
