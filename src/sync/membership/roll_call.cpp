#include "membership/roll_call.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <tuple>

#include "base/error.hpp"
#include "base/json.hpp"
#include "base/settings.hpp"
#include "membership/identity.hpp"
#include "net/handshake.hpp"

namespace tutti::membership {
namespace {

using base::Json;

bool has_name(const std::vector<Entry>& entries, const std::string& name) {
  return std::ranges::find(entries, name, &Entry::name) != entries.end();
}

template <class Read>
auto decode_fields(const std::string& encoded, const Read& read) {
  try {
    return read(Json::parse(encoded));
  } catch (const Json::Error&) {  // NOLINT(bugprone-empty-catch): reported below
  }
  base::fail<InvalidArgument>(
      "the store has a value that this version of tutti cannot read, '{:.60}'; use the same version "
      "everywhere, and a store for this run only",
      encoded);
}

std::vector<std::string> encode_all(const std::vector<Entry>& entries) {
  std::vector<std::string> all;
  for (const Entry& entry : entries) all.push_back(entry.encode());
  return all;
}

template <class T>
std::vector<T> all_in(const Json& array) {
  std::vector<T> all;
  for (const Json& each : array) all.push_back(each.get<T>());
  return all;
}

std::string token_in(const Json& text) {
  std::string token = text.get<std::string>();
  if (!net::is_token(token)) throw Json::Error("no token");
  return token;
}

PortNumbers ports_in(const Json& pair) {
  const auto [outside, loopback] = pair.get<std::pair<std::uint16_t, std::uint16_t>>();
  return {outside, loopback};
}

std::vector<Entry> decode_all(const Json& array) {
  std::vector<Entry> all;
  for (const std::string& each : all_in<std::string>(array)) all.push_back(Entry::decode(each));
  return all;
}

/// Removes processes until no broken link is reported between the remaining ones. `processes` is sorted by
/// preference. Newcomers are removed first, so a rank of `previous` remains if there was one. If a link works
/// in only one direction, the unreachable end is removed, since it may be behind NAT.
std::vector<Entry> without_broken_links(std::vector<Entry> processes, const Decision& previous) {
  for (;;) {
    std::map<std::string, std::size_t> broken_links;
    for (const Entry& entry : processes) {
      for (const std::string& other : entry.cannot_reach) {
        if (!has_name(processes, other)) continue;
        broken_links[entry.name] += 2;
        broken_links[other] += 3;
      }
    }
    if (broken_links.empty()) return processes;
    const auto blame = [&](const Entry& entry) {
      const std::size_t links = broken_links[entry.name];
      return std::pair(links > 0 && !previous.rank_of(entry.name), links);
    };
    const auto last_worst = std::ranges::max_element(processes.rbegin(), processes.rend(), {}, blame);
    processes.erase(std::prev(last_worst.base()));
  }
}

/// Chooses Decision::run_id, and removes the processes that have the state of another run. Sets Entry::step
/// to 0 for a process whose state must not become the model of the run.
void choose_run(Decision& decision, std::vector<Entry>& processes, const Decision& previous, bool is_live) {
  const bool may_continue =
      previous.kind != Decision::Kind::complete && continues_run(previous.identity, decision.identity);
  const std::uint64_t last_run = may_continue ? previous.run_id : 0;
  const Entry newest = std::ranges::max(processes, {}, [&](const Entry& entry) {
    return std::pair(entry.step > 0 && last_run != 0 && entry.run_id == last_run, entry.step);
  });
  const bool has_known_state = newest.step > 0 && newest.run_id != 0;
  decision.run_id = !is_live && has_known_state ? newest.run_id : last_run;
  std::erase_if(processes, [&](const Entry& entry) {
    return entry.step > 0 && entry.run_id != 0 && entry.run_id != decision.run_id;
  });
  for (Entry& entry : processes) {
    if (entry.run_id != decision.run_id && (is_live || has_known_state)) entry.step = 0;
  }
}

/// Sets Entry::is_newcomer, and returns the processes that may form the next generation.
std::vector<Entry> admitted(std::vector<Entry> processes, const Decision& previous, Rank min_ranks) {
  const bool has_stepped = previous.ranks.empty() || processes.front().step > previous.ranks.front().step;
  for (Entry& entry : processes) {
    const std::optional<Rank> rank = previous.rank_of(entry.name);
    entry.is_newcomer =
        !rank || (!has_stepped && previous.ranks[static_cast<std::size_t>(*rank)].is_newcomer);
  }
  const auto veterans = std::ranges::count(processes, false, &Entry::is_newcomer);
  const auto earlier_veterans = std::ranges::count(previous.ranks, false, &Entry::is_newcomer);
  const bool had_newcomers = earlier_veterans < std::ssize(previous.ranks);
  const bool has_lost_veteran = veterans != earlier_veterans;  // such a loss explains the failure
  const bool blames_newcomers = !has_stepped && had_newcomers && !has_lost_veteran;
  if (veterans == 0) {
    for (Entry& entry : processes) entry.is_newcomer = false;
  } else if (blames_newcomers && veterans >= min_ranks) {
    std::erase_if(processes, [](const Entry& entry) { return entry.is_newcomer; });
  }
  return processes;
}

}  // namespace

std::string Entry::encode() const {
  return Json{{"name", name},
              {"contact", contact.encode()},
              {"presence", {control.outside, control.loopback}},
              {"group", {group.outside, group.loopback}},
              {"is open", is_open},
              {"step", step},
              {"run", run_id},
              {"roll call", roll_call.count()},
              {"grace", grace.count()},
              {"reaches first", reaches_first},
              {"cannot reach", cannot_reach},
              {"is newcomer", is_newcomer},
              {"identity", identity}}
      .dump();
}

Entry Entry::decode(const std::string& encoded) {
  return decode_fields(encoded, [](const Json& fields) {
    return Entry{.name = token_in(fields.at("name")),
                 .contact = net::Contact::decode(fields.at("contact").get<std::string>()),
                 .control = ports_in(fields.at("presence")),
                 .group = ports_in(fields.at("group")),
                 .is_open = fields.at("is open").get<bool>(),
                 .step = fields.at("step").get<std::uint64_t>(),
                 .run_id = fields.at("run").get<std::uint64_t>(),
                 .roll_call = Seconds(fields.at("roll call").get<double>()),
                 .grace = Seconds(fields.at("grace").get<double>()),
                 .reaches_first = fields.at("reaches first").get<bool>(),
                 .cannot_reach = all_in<std::string>(fields.at("cannot reach")),
                 .is_newcomer = fields.at("is newcomer").get<bool>(),
                 .identity = fields.at("identity").get<std::string>()};
  });
}

std::optional<Rank> Decision::rank_of(const std::string& name) const {
  const auto found = std::ranges::find(ranks, name, &Entry::name);
  return found == ranks.end() ? std::nullopt : std::optional(static_cast<Rank>(found - ranks.begin()));
}

std::vector<std::uint64_t> Decision::ancestors_of_next() const {
  constexpr std::size_t max_ancestors = 256;  // a suspended process can miss this many generations
  std::vector<std::uint64_t> all = ancestors;
  if (!token.empty()) all.push_back(base::hash_string(token));
  if (all.size() > max_ancestors) all.erase(all.begin());
  return all;
}

bool Decision::may_follow(const Decision& earlier) const {
  return earlier.token.empty() || std::ranges::count(ancestors, base::hash_string(earlier.token)) > 0;
}

std::string Decision::encode() const {
  return Json{{"kind", static_cast<int>(kind)},
              {"token", token},
              {"run", run_id},
              {"lineage", lineage},
              {"ancestors", ancestors},
              {"identity", identity},
              {"ranks", encode_all(ranks)},
              {"spares", encode_all(spares)},
              {"last step", last_step}}
      .dump();
}

Decision Decision::decode(const std::string& encoded) {
  return decode_fields(encoded, [](const Json& fields) {
    const auto kind = fields.at("kind").get<unsigned>();
    const bool is_known_kind = kind <= static_cast<unsigned>(Kind::stopped);
    const bool is_generation = kind == static_cast<unsigned>(Kind::generation);
    const bool has_ranks = fields.at("ranks").size() > 0;
    if (!is_known_kind || is_generation != has_ranks) throw Json::Error("no decision");
    return Decision{.kind = static_cast<Kind>(kind),
                    .identity = fields.at("identity").get<std::string>(),
                    .token = token_in(fields.at("token")),
                    .run_id = fields.at("run").get<std::uint64_t>(),
                    .lineage = fields.at("lineage").get<std::uint64_t>(),
                    .ancestors = all_in<std::uint64_t>(fields.at("ancestors")),
                    .ranks = decode_all(fields.at("ranks")),
                    .spares = decode_all(fields.at("spares")),
                    .last_step = fields.at("last step").get<std::uint64_t>()};
  });
}

std::vector<Entry> RollCall::missing() const {
  std::vector<Entry> all;
  for (const std::vector<Entry>* const group : {&previous.ranks, &previous.spares}) {
    for (const Entry& entry : *group) {
      if (!has_name(entries, entry.name) && !ended.contains(entry.name)) all.push_back(entry);
    }
  }
  return all;
}

bool RollCall::is_over(const Rules& rules) const {
  Seconds roll_call{0};
  Seconds grace{0};
  Rank living = 0;
  std::size_t ranks_on_side[2] = {};
  for (const Entry& entry : entries) {
    if (ended.contains(entry.name)) continue;
    roll_call = std::max(roll_call, entry.roll_call);
    grace = std::max(grace, entry.grace);
    ++living;
    if (previous.rank_of(entry.name)) ++ranks_on_side[entry.reaches_first ? 0 : 1];
  }
  const std::vector<Entry> awaited = missing();
  const auto was_rank = [&](const Entry& entry) { return previous.rank_of(entry.name).has_value(); };
  const std::size_t larger_side = std::ranges::max(ranks_on_side);

  // A majority need not wait for nodes that have already been silent for the host timeout.
  const bool has_majority = 2 * larger_side > previous.ranks.size();
  const auto is_lost = [&](const Entry& entry) {
    return silent.contains(entry.name) && unreachable.contains(entry.name);
  };
  if (has_majority && std::ranges::all_of(awaited, is_lost)) return true;

  const auto silence_of = [&](const Entry& entry) {
    const auto sign = last_sign_of_life.find(entry.name);
    return sign == last_sign_of_life.end() ? std::nullopt : std::optional(waited - sign->second);
  };
  // A reachable rank may just be in a long step, so it gets the grace period. Thousands of probes are sent in
  // that period, and a single lost probe must not end it.
  const auto is_busy = [&](const Entry& entry) {
    return was_rank(entry) &&
           (!unreachable.contains(entry.name) || silence_of(entry).value_or(roll_call) < roll_call);
  };
  const Seconds timeout = std::ranges::any_of(awaited, is_busy) ? std::max(roll_call, grace) : roll_call;

  // The usual case: a rank has left the old generation, and the timeout runs from its answer.
  const bool has_rank_answered = larger_side > 0;
  if (has_rank_answered) return awaited.empty() || since_first_rank >= timeout;

  // Only newcomers have answered. A missing rank has the newest state, and may even still be training: its
  // next exchange may be far off, or an attacker may be hiding the roll call from that rank.
  if (std::ranges::any_of(awaited, was_rank)) {
    return std::ranges::none_of(awaited, [&](const Entry& entry) {
      return was_rank(entry) && silence_of(entry).value_or(waited) < rules.max_wait;
    });
  }

  // The run is starting, or all its ranks have exited.
  return living >= rules.expected_ranks || waited >= timeout;
}

std::optional<Decision> RollCall::decide(const Rules& rules) const {
  const auto was_rank = [&](const Entry& entry) { return previous.rank_of(entry.name).has_value(); };
  std::vector<Entry> living = entries;
  std::erase_if(living, [&](const Entry& entry) { return ended.contains(entry.name); });
  if (living.empty()) return std::nullopt;
  const bool is_live = std::ranges::any_of(living, was_rank);
  // A newcomer without a step cannot pass the lineage on. An attacker may have shown it a different decision,
  // so it may never have connected to the real ranks.
  const bool keeps_lineage = std::ranges::any_of(living, [&](const Entry& entry) {
    const std::optional<Rank> rank = previous.rank_of(entry.name);
    return rank && (!previous.ranks[static_cast<std::size_t>(*rank)].is_newcomer ||
                    entry.step > previous.ranks.front().step);
  });
  Decision decision{.kind = Decision::Kind::generation,
                    .identity = is_live ? previous.identity : living.front().identity,
                    .lineage = keeps_lineage ? previous.lineage : 0,
                    .ancestors = previous.ancestors_of_next()};
  std::erase_if(living, [&](const Entry& entry) { return entry.identity != decision.identity; });
  if (living.empty()) return std::nullopt;
  choose_run(decision, living, previous, is_live);

  // Pick one side of a partition. Without a partition, everyone is on side 0.
  std::vector<Entry> sides[2];
  for (Entry& entry : living) {
    entry.identity.clear();
    sides[entry.reaches_first || reaches_all ? 0 : 1].push_back(std::move(entry));
  }
  const auto strength = [&](const std::vector<Entry>& side) {
    return std::pair(std::ranges::any_of(side, was_rank), side.size());
  };
  std::vector<Entry>& chosen = sides[strength(sides[1]) > strength(sides[0]) ? 1 : 0];
  if (std::ssize(chosen) < rules.min_ranks) return std::nullopt;

  // The highest step goes first. In a tie, a rank of the last generation wins, because a process that was
  // left out may have reached the same step with a different model.
  std::ranges::stable_sort(chosen, std::greater(),
                           [&](const Entry& entry) { return std::pair(entry.step, was_rank(entry)); });
  if (std::vector<Entry> fewer = without_broken_links(chosen, previous); std::ssize(fewer) >= rules.min_ranks)
    chosen = std::move(fewer);
  chosen = admitted(std::move(chosen), previous, rules.min_ranks);
  for (Entry& entry : chosen) entry.cannot_reach.clear();
  const bool has_spares = rules.max_ranks > 0 && std::ssize(chosen) > rules.max_ranks;
  const auto end = has_spares ? chosen.begin() + rules.max_ranks : chosen.end();
  decision.ranks.assign(chosen.begin(), end);
  decision.spares.assign(end, chosen.end());
  // The ranks of a node get consecutive numbers, so that a reduction in canonical order can use the node's
  // shared memory.
  const std::string first_machine = decision.ranks.front().contact.machine;
  std::ranges::stable_sort(decision.ranks, {}, [&](const Entry& entry) {
    return std::pair(entry.contact.machine != first_machine, entry.contact.machine);
  });
  return decision;
}

std::string describe_change(const Decision& before, const Decision& after, const std::set<std::string>& ended,
                            const std::string& error) {
  std::vector<std::string> changes;
  for (std::size_t rank = 0; rank < before.ranks.size(); ++rank) {
    const Entry& entry = before.ranks[rank];
    if (after.rank_of(entry.name)) continue;
    changes.push_back(fmt::format("rank {} ({}) {}", rank, entry.contact.location,
                                  ended.contains(entry.name) ? "has ended" : "hangs or is cut off"));
  }
  const bool begins = changes.size() == before.ranks.size();
  for (const Entry& entry : after.ranks) {
    if (!begins && !before.rank_of(entry.name))
      changes.push_back(fmt::format("a process ({}) has joined", entry.contact.location));
  }
  if (changes.empty() && !begins && !error.empty())
    changes.push_back(fmt::format("a step has failed ({})", error));
  constexpr std::size_t max_changes = 8;
  if (const std::size_t all = changes.size(); all > max_changes) {
    changes.resize(max_changes);
    changes.push_back(fmt::format("{} more changes", all - max_changes));
  }
  const bool is_one = after.ranks.size() == 1;
  changes.push_back(fmt::format("{} rank{} {}{}{}", after.ranks.size(), is_one ? "" : "s",
                                begins ? "begin" : "continue", is_one ? "s" : "",
                                begins ? "" : fmt::format(" after step {}", after.ranks.front().step)));
  if (!after.spares.empty()) changes.push_back(fmt::format("spares: {}", after.spares.size()));
  return fmt::format("{}", fmt::join(changes, "; "));
}

}  // namespace tutti::membership
