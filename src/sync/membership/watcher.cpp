#include "membership/watcher.hpp"

#include <fmt/format.h>

#include <algorithm>

#include "base/host.hpp"

namespace tutti::membership {

std::string keys::entry(std::size_t number) {
  return fmt::format("entry/{}", number);
}

std::string keys::entry_of_rank(std::size_t rank) {
  return fmt::format("rank/{}", rank);
}

std::string keys::join_request(std::size_t number) {
  return fmt::format("join-request/{}", number);
}

std::string keys::reply(std::size_t number, const std::string& caller, std::size_t rank) {
  return fmt::format("reply/{:.16}/{}/{}", caller, number, rank);
}

std::string keys::departure(const std::string& name) {
  return fmt::format("left/{:.16}", name);
}

Watcher::Watcher(Ledger& ledger, ControlEndpoint& endpoint, Seconds audit_interval, Events events)
    : ledger_(ledger),
      endpoint_(endpoint),
      audit_interval_(audit_interval),
      events_(std::move(events)),
      thread_([this] { run(); }) {}

Watcher::~Watcher() {
  is_stopping_ = true;
  endpoint_.wake();
  thread_.join();
}

void Watcher::watch(const Position& position) {
  {
    const std::scoped_lock lock(mutex_);
    new_position_ = position;
  }
  endpoint_.wake();
}

void Watcher::run() {
  base::mark_library_thread();
  std::optional<Watched> watched;
  for (ControlEndpoint::Seen seen; !is_stopping_;) {
    // A newcomer's probes wake all ranks at once. Polling is only a fallback for lost probes and for failures
    // of other ranks, so only rank 0 polls often.
    const bool is_eager = watched && (watched->rank == 0 || is_forming_);
    if (watched && !watched->unanswered.empty())
      endpoint_.await_finding(seen, Seconds(0.1));
    else
      endpoint_.await_news(seen, Seconds(is_eager ? 0.1 : 1.0));
    if (const std::scoped_lock lock(mutex_); new_position_) {
      const std::optional<Rank> rank = new_position_->decision.rank_of(endpoint_.name());
      watched.reset();
      if (rank)
        watched = {.position = std::move(*new_position_),
                   .rank = static_cast<std::size_t>(*rank),
                   .next_audit = clock_.now() + audit_interval_};
      new_position_.reset();
    }
    if (!watched || is_stopping_) continue;
    try {
      answer_join_requests(*watched);
      if (look(*watched)) continue;
      events_.on_replaced(watched->position.decision.token);
      watched.reset();
    } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): training does not need the store
    }
  }
}

bool Watcher::look(Watched& watched) {
  const Position& position = watched.position;
  const std::vector<Entry>& ranks = position.decision.ranks;
  const std::string& token = position.decision.token;
  const bool is_forming = is_forming_;
  std::vector<std::string> wanted{position.next_key(keys::entry(0)),
                                  position.key(keys::join_request(watched.join_requests))};
  for (std::size_t rank = 0; is_forming && rank < ranks.size(); ++rank)
    wanted.push_back(position.next_key(keys::entry_of_rank(rank)));
  const Ledger::View view = ledger_.look(position, std::move(wanted));
  if (view.next) return view.next->kind != Decision::Kind::generation;

  if (view.values[0]) events_.on_roll_call(token);
  if (view.values[1]) {
    const std::size_t number = watched.join_requests++;
    const Entry& caller = watched.unanswered.emplace_back(number, Entry::decode(*view.values[1])).second;
    endpoint_.open_for(caller);
    endpoint_.probe_again(caller);
  }
  if (is_forming) {
    endpoint_.probe(ranks, Seconds(0.1) + Seconds(0.01) * static_cast<double>(ranks.size()));
    const std::string first = view.values[0] ? Entry::decode(*view.values[0]).name : "";
    for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
      const Liveness liveness = endpoint_.finding(ranks[rank].name).liveness;
      const bool is_absent = view.values[2 + rank] || ranks[rank].name == first ||
                             liveness == Liveness::ended || liveness == Liveness::refused;
      if (is_absent && rank != watched.rank) events_.on_absent(token, static_cast<Rank>(rank));
    }
  }

  if (view.is_intact && (watched.rank != 0 || clock_.now() < watched.next_audit)) return true;
  Position found = ledger_.locate(position, true);
  watched.next_audit = clock_.now() + audit_interval_;
  if (found.decision.token != token)
    return found.decision.kind != Decision::Kind::generation && found.prefix == position.prefix;
  if (!view.is_intact || found.prefix != position.prefix) {
    watched.join_requests = 0;
    watched.unanswered.clear();
  }
  watched.position = std::move(found);
  return true;
}

void Watcher::answer_join_requests(Watched& watched) {
  for (auto request = watched.unanswered.begin(); request != watched.unanswered.end();) {
    const auto& [number, caller] = *request;
    const Liveness liveness = endpoint_.finding(caller.name).liveness;
    if (liveness == Liveness::unknown) {
      endpoint_.probe({&caller, 1}, Seconds(0));  // ControlEndpoint::forget() may have cancelled it
      ++request;
      continue;
    }
    const bool is_reached = liveness == Liveness::alive || liveness == Liveness::mute;
    ledger_.propose(watched.position.key(keys::reply(number, caller.name, watched.rank)),
                    is_reached ? keys::reaches : keys::does_not_reach);
    request = watched.unanswered.erase(request);
    endpoint_.wake();  // another join request may be waiting
  }
}

}  // namespace tutti::membership
