#include "membership/status.hpp"

#include <algorithm>
#include <list>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/transfer_report.hpp"
#include "membership/identity.hpp"
#include "membership/ledger.hpp"
#include "membership/other_secrets.hpp"
#include "membership/stores.hpp"
#include "membership/watcher.hpp"

namespace tutti::membership {
namespace {

// ---- Observing

/// Lists the ranks, and all others that have announced themselves since the generation was formed.
std::vector<MemberStatus> processes_in(Ledger& ledger, const Position& position) {
  std::vector<MemberStatus> all;
  const auto add = [&](const Entry& entry) {
    const auto known = std::ranges::find(all, entry.name, [](const auto& each) { return each.entry.name; });
    if (known != all.end())
      known->entry = entry;  // its address may have changed
    else
      all.push_back({.entry = entry, .rank = position.decision.rank_of(entry.name)});
  };
  const auto add_numbered = [&](const auto& key_of) {
    constexpr std::size_t keys_per_request = 64;
    for (std::size_t number = 0;;) {
      std::vector<std::string> wanted;
      while (wanted.size() < keys_per_request) wanted.push_back(key_of(number++));
      for (const auto& value : ledger.find_all(wanted)) {
        if (!value) return;
        add(Entry::decode(*value));
      }
    }
  };
  std::ranges::for_each(position.decision.ranks, add);
  std::ranges::for_each(position.decision.spares, add);
  add_numbered([&](std::size_t number) { return position.key(keys::join_request(number)); });
  add_numbered([&](std::size_t number) { return position.next_key(keys::entry(number)); });

  std::vector<std::string> departures;
  for (const MemberStatus& each : all) departures.push_back(keys::departure(each.entry.name));
  if (departures.empty()) return all;
  for (std::size_t i = 0; const auto& value : ledger.find_all(departures)) all[i++].departure = value;
  return all;
}

/// Asks one process for its Activity. All addresses of the process are tried concurrently.
class Inquiry : private base::NonCopyable {
 public:
  Inquiry(MemberStatus& member, net::Credentials credentials, const net::Contact& own)
      : member_(member), credentials_(std::move(credentials)) {
    const Entry& entry = member.entry;
    credentials_.token = entry.name;
    is_local_ = entry.contact.stack == own.stack;
    for (const net::Address& address : control_addresses(entry, own))
      dials_.emplace_back(std::vector{address}, credentials_, net::Hello{.purpose = net::Purpose::status});
  }

  /// Returns whether the member's liveness is final.
  bool advance(net::Poller& poller) {
    std::erase_if(dials_, [&](net::Dial& dial) {
      if (!stream_) stream_ = dial.advance(poller);
      if (dial.failures() == 0) return false;
      member_.problem = dial.problem();
      was_refused_ = was_refused_ || dial.failure() != net::Dial::Failure::silent;
      member_.has_other_handshake = member_.has_other_handshake || has_met_other_handshake(dial);
      return true;
    });
    if (stream_) return receive(poller);
    const bool is_accepted = std::ranges::any_of(dials_, &net::Dial::is_acknowledged);
    member_.liveness = liveness_without_proof(is_accepted, was_refused_, is_local_);
    return dials_.empty();
  }

 private:
  bool receive(net::Poller& poller) {
    constexpr std::size_t max_answer_bytes = 4096;
    dials_.clear();
    if (const auto answer = stream_->take_frame(max_answer_bytes))
      member_.activity = Activity::decode(*answer);
    member_.liveness = member_.activity ? Liveness::alive : Liveness::mute;
    if (member_.activity || stream_->is_broken()) return true;
    stream_->watch(poller);
    return false;
  }

  MemberStatus& member_;
  net::Credentials credentials_;
  bool is_local_ = false;
  bool was_refused_ = false;
  std::list<net::Dial> dials_;
  std::unique_ptr<net::Stream> stream_;
};

void ask_all(std::vector<MemberStatus>& members, const net::Credentials& credentials, Seconds patience) {
  base::raise_descriptor_limit();
  const net::Contact own = net::Contact::of_this_process();
  std::list<Inquiry> open;
  for (MemberStatus& member : members) {
    if (!member.departure) open.emplace_back(member, credentials, own);
  }
  net::Poller poller;
  for (const Seconds deadline = poller.now() + patience;; poller.wait()) {
    std::erase_if(open, [&](Inquiry& inquiry) { return inquiry.advance(poller); });
    if (open.empty() || poller.now() >= deadline) return;
    poller.wake_at(deadline);
  }
}

/// Throws if the processes of the run are alive, but reject the handshake of this one, so that they would
/// look dead. Once they are gone, their protocol no longer matters.
void require_no_rejection(const RunStatus& run, const base::NetworkOptions& network) {
  if (std::ranges::any_of(run.members, [](const MemberStatus& each) { return each.activity.has_value(); }))
    return;
  for (const MemberStatus& member : run.members) {
    if (!member.has_other_handshake) continue;
    const std::string& own_identity = member.entry.identity;  // only the entries of a roll call have one
    const std::string difference =
        difference_in_handshake(own_identity.empty() ? run.decision.identity : own_identity, network);
    base::require(difference.empty(), "{}; ask with the tutti and the variables of the members", difference);
  }
}

// ---- Judging

struct Diagnosis {
  const char* state;
  std::string finding = {};  ///< follows the name of the member; empty if there is nothing to say
  bool needs_attention = false;
};

Diagnosis diagnose_absent(const MemberStatus& member) {
  if (member.departure == keys::orderly_departure) return {"left"};
  if (member.departure) return {"left", fmt::format("has left because {}", *member.departure), true};
  if (member.liveness == Liveness::ended) return {"dead", "has ended without leaving the run", true};
  if (member.liveness == Liveness::mute)
    return {"frozen",
            "accepts connections, but does not answer, like a stopped process; continue it or kill it", true};
  if (member.liveness == Liveness::refused && member.entry.is_open)
    return {"dead", fmt::format("has ended, or a firewall rejects this node ({})", member.problem), true};
  if (member.liveness == Liveness::refused)
    return {"unreachable",
            "has ended, or listens only on loopback, as in a run on one node; ask again on that node", true};
  return {"unreachable", "does not answer; its node is down, or cannot be reached from this one", true};
}

/// `fastest` is the shortest step time in the run.
Diagnosis diagnose_present(const MemberStatus& member, Seconds fastest) {
  using Phase = Activity::Phase;
  constexpr Seconds noticeable_pause{2};
  constexpr Seconds noticeable_difference{0.005};
  const Activity& now = *member.activity;
  if (now.phase == Phase::downloading) return {"downloading"};
  if (now.phase == Phase::joining || !member.rank) return {"joining"};

  // An evaluation looks like a hang until the timeout expires, so report a problem after half of the timeout.
  const Seconds alarm = std::max(now.timeout / 2, 1.5 * now.step_time);
  if (now.phase != Phase::computing && now.idle_time > alarm)
    return {now.phase == Phase::regrouping ? "regrouping" : "waiting",
            fmt::format("has seen no step and no transfer for {}", base::duration_text(now.idle_time)), true};
  if (now.phase == Phase::regrouping) return {"regrouping"};
  // Without a Synchronizer, steps are not timed, and the phase `computing` includes the program's
  // collectives. The idle time then measures the pause.
  const Seconds paused_for = now.step_time > Seconds(0) ? now.phase_time : now.idle_time;
  const bool is_paused = paused_for > std::max(noticeable_pause, 10 * now.step_time);
  const std::string pause = base::duration_text(paused_for);
  if (now.phase == Phase::computing && paused_for > alarm)
    return {"stalled",
            fmt::format("has taken no step for {}, and is dropped when others have waited for {}. Unless its "
                        "program hangs, raise TUTTI_TIMEOUT",
                        pause, base::duration_text(now.timeout)),
            true};
  if (now.phase == Phase::computing && is_paused)
    return {"busy", fmt::format("has taken no step for {}; it may evaluate, save, or hang", pause)};
  if (now.phase == Phase::finishing) return {"finishing"};
  if (now.step_time > 1.5 * fastest + noticeable_difference)
    return {"slow",
            fmt::format("takes {:.1f} times as long for a step as the fastest member, {}",
                        now.step_time / fastest,
                        now.pace < 1
                            ? "and skips steps to keep up"
                            : "and holds up the others; auto:pace=on or local:pace=auto lets it skip steps")};
  return {is_paused ? "waiting" : "training"};
}

}  // namespace

std::vector<MemberStatus> ask_processes(Ledger& ledger, const Position& position,
                                        const net::Credentials& credentials, Seconds patience) {
  std::vector<MemberStatus> members = processes_in(ledger, position);
  ask_all(members, credentials, patience);
  return members;
}

std::optional<RunStatus> read_status(std::shared_ptr<Store> store, const base::NetworkOptions& network,
                                     Seconds patience) {
  const net::Credentials credentials = credentials_for(*store, network);
  Ledger ledger = ledger_to_report(
      {std::move(store), credentials.key, base::Log(base::Level::error, "status")}, credentials, patience);
  constexpr int max_attempts = 3;
  for (int attempt = 1;; ++attempt) {
    const std::optional<Position> position = ledger.read_newest();
    if (!position) return std::nullopt;
    RunStatus run{position->generation, position->decision,
                  ask_processes(ledger, *position, credentials, patience)};
    require_no_rejection(run, network);
    // Members that have ended the run meanwhile must not be reported as dead.
    if (attempt < max_attempts && ledger.look(*position, {}).next) continue;
    std::erase_if(run.members, [](const MemberStatus& each) {
      return !each.rank && !each.activity && each.liveness != Liveness::mute;
    });
    diagnose(run);
    return run;
  }
}

void diagnose(RunStatus& run) {
  using State = RunStatus::State;
  run.step = run.decision.ranks.empty() ? run.decision.last_step : run.decision.ranks.front().step;
  Seconds fastest = Seconds::max();
  Rank alive = 0;
  Rank min_ranks = 0;
  for (const MemberStatus& member : run.members) {
    if (!member.activity) continue;
    if (member.rank || member.activity->phase == Activity::Phase::regrouping) ++alive;
    min_ranks = member.activity->min_ranks;
    if (!member.rank) continue;
    run.step = std::max(run.step, member.activity->step);
    if (member.activity->step_time > Seconds(0)) fastest = std::min(fastest, member.activity->step_time);
  }

  run.state = State::training;
  for (MemberStatus& member : run.members) {
    const Diagnosis found = member.activity ? diagnose_present(member, fastest) : diagnose_absent(member);
    member.state = found.state;
    if (found.needs_attention) run.state = State::degraded;
    const std::string name =
        fmt::format("{} ({})", member.rank ? fmt::format("member {}", *member.rank) : "a joining member",
                    member.entry.contact.location);
    if (!found.finding.empty()) run.findings.push_back(fmt::format("{} {}", name, found.finding));
    if (member.rank && member.activity && member.activity->drops > 0)
      run.findings.push_back(fmt::format("{} has diverged, and was reset to the global model (drops: {})",
                                         name, member.activity->drops));
  }
  if (alive < min_ranks) {
    run.state = State::degraded;
    run.findings.push_back(
        fmt::format("the run waits for more members: it has {}, and needs {}", alive, min_ranks));
  }
  // A firewall can cause a refusal or silence from another node. So only a departure, or a closed port on
  // this node, proves that a member is gone.
  const auto is_gone = [](const MemberStatus& each) {
    return each.departure || each.liveness == Liveness::ended;
  };
  if (std::ranges::all_of(run.members, is_gone))
    run.state = run.decision.kind == Decision::Kind::complete ? State::complete : State::stopped;
  else if (std::ranges::none_of(run.members,
                                [](const MemberStatus& each) { return each.activity.has_value(); }))
    run.findings.emplace_back(
        "no member answers; if their nodes are gone, start others with the checkpoints");
}

}  // namespace tutti::membership
