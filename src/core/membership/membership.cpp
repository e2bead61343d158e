// The membership protocol.
//
// An elastic run is a sequence of generations. Each is a fixed list of processes with its own communicator,
// which is never repaired. After a failure, or when a newcomer is waiting, a roll call picks the next list.
// There is no leader: processes agree through a store with write-once keys, where propose() returns the
// value that got there first. To go from generation G - 1 to G, a process takes four steps:
//
// 1. Leave. It closes its communicator. That fails the other ranks' collectives and brings them here too,
//    so nobody has to work out who was at fault.
// 2. Answer. It proposes its Entry as G/entry/0, G/entry/1, ... until it wins a slot. The training thread
//    does this, so a hung rank does not answer even if its other threads are running.
// 3. Decide. It reads the entries and probes the Presence port of whoever is missing, so that it need not
//    wait for a dead process. Once RollCall::is_over(), it proposes RollCall::decide() as G/decision.
//    Proposals may differ; everyone adopts the one that the store kept.
// 4. Join. The listed ranks rendezvous under the prefix G/. If that fails, they go back to step 1 for G + 1.
//
// A process outside G - 1 (a newcomer or a spare) would interrupt training by answering. It holds back until
// it can reach all ranks and there is room, or a roll call starts anyway; see wait_until_needed(). On each
// rank, a watcher thread polls for G/entry/0, so looking for newcomers adds no message to a training step.
//
// Invariants:
// - Each generation has one decision. The end of the run is proposed under the same key, so a run cannot
//   both end and continue.
// - Generations and entry slots are numbered without gaps, because a process writes number n + 1 only after
//   it has seen n. A reader can therefore stop at the first missing key.
// - A rank leaves G - 1 before it answers, and never returns. Every collective needs all ranks, so once one
//   of them has answered, G - 1 cannot complete a new collective. If none answers, newcomers take over when
//   all have exited or after Rules::max_wait. A rank that was merely cut off is then aborted by its watcher,
//   as soon as that can read the decision.
// - Rank 0 has the highest step of its generation, so the other ranks can take their state from it.
// - Timeouts and probes only influence what is proposed, and when. A wrong guess can cost time or exclude a
//   healthy process, but processes never disagree about who is in a generation.
#include "tutti/membership.hpp"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <condition_variable>
#include <mutex>
#include <thread>
#include <utility>

#include "base/error.hpp"
#include "base/fork.hpp"
#include "base/host.hpp"
#include "base/settings.hpp"
#include "base/wait.hpp"
#include "bootstrap/tcp_job.hpp"
#include "collectives/communicator/state.hpp"
#include "membership/presence.hpp"
#include "membership/roll_call.hpp"
#include "membership/stores.hpp"
#include "net/handshake.hpp"
#include "session/world.hpp"
#include "transport/tcp/tcp_connections.hpp"

namespace tutti {
namespace {

using membership::Decision;
using membership::Entry;
using membership::Liveness;
using membership::RollCall;

constexpr Seconds default_timeout{300};
constexpr Seconds default_host_timeout{20};
/// Limits on consecutive generations that complete no step: with the same ranks, and with any ranks.
constexpr int max_repeated_failures = 3;
constexpr int max_failures = 20;
/// Limit on consecutive generations that had this process as a newcomer, and completed no step.
constexpr int max_failed_joins = 3;

/// Polls begin fast, since most roll calls take milliseconds, and slow down, since one store serves all.
constexpr base::BackoffLimits poll_backoff{.first_sleep = Seconds(1e-3), .longest_sleep = Seconds(0.1)};

std::string key_of(std::uint64_t generation, std::string_view name) {
  return fmt::format("{}/{}", generation, name);
}

std::string entry_key(std::uint64_t generation, std::size_t slot) {
  return key_of(generation, fmt::format("entry/{}", slot));
}

std::string decision_key(std::uint64_t generation) {
  return key_of(generation, "decision");
}

base::NetworkOptions network_options(const MembershipOptions& options) {
  base::NetworkOptions network = base::NetworkOptions::from_environment();
  if (options.host_timeout > 0)
    network.host_timeout = Seconds(options.host_timeout);
  else if (!base::environment("TUTTI_HOST_TIMEOUT"))
    network.host_timeout = default_host_timeout;
  return network;
}

Seconds collective_timeout(const MembershipOptions& options) {
  const Seconds given =
      options.timeout > 0 ? Seconds(options.timeout) : base::CoreOptions::from_environment().timeout;
  return given > Seconds(0) ? given : default_timeout;
}

/// A process with a different secret or different library options could never join, but its entry would spoil
/// every generation. Two bytes of the key catch a wrong secret, and reveal too little to guess it.
std::string complete_identity(const std::string& identity, const base::NetworkOptions& network) {
  const auto key = net::Credentials::create(network).key;
  const std::string secret =
      key ? fmt::format("with the fingerprint {:02x}{:02x}", std::to_integer<unsigned>(key->bytes[0]),
                        std::to_integer<unsigned>(key->bytes[1]))
          : "not set";
  return base::lines_of({{"TUTTI_SECRET_FILE", secret}}) + base::lines_of(common_options()) + identity;
}

const MembershipOptions& checked(const std::shared_ptr<Store>& store, const MembershipOptions& options) {
  base::require(store != nullptr, "a Membership needs a store");
  base::require(options.min_ranks >= 1 && (options.max_ranks == 0 || options.max_ranks >= options.min_ranks),
                "invalid min_ranks {} or max_ranks {}: expected 1 <= min_ranks <= max_ranks, or max_ranks 0 "
                "for no limit",
                options.min_ranks, options.max_ranks);
  for (const double limit : {options.timeout, options.host_timeout})
    base::require(limit >= 0 && limit < 1e9,
                  "invalid Membership timeout of {} s: expected a positive number, or 0 for the default",
                  limit);
  return options;
}

}  // namespace

class Membership::Impl {
 public:
  Impl(std::shared_ptr<Store> store, const MembershipOptions& options)
      : options_(checked(store, options)),
        store_(std::move(store)),
        network_(network_options(options)),
        timeout_(collective_timeout(options)),
        identity_(complete_identity(options.identity, network_)),
        rules_{options.min_ranks, options.max_ranks, options.expected_ranks, 15 * network_.host_timeout},
        presence_(store_->host(), network_),
        watcher_([this] { watch(); }) {}

  ~Impl() {
    leave();
    {
      const std::scoped_lock lock(mutex_);
      is_stopping_ = true;
    }
    wake_.notify_one();
    watcher_.join();
  }

  const base::OwningProcess& process() const { return process_; }

  void add_identity(std::string_view lines) {
    base::require(!has_read_store_,
                  "this Membership has been used already; create a new one, with a new store, for each run");
    identity_ += fmt::format("\n{}", lines);
  }

  Communicator* next(std::uint64_t step) {
    grace_ = last_step_at_ ? std::max(Seconds(0), *last_step_at_ + timeout_ - clock_.now()) : Seconds(0);
    leave();
    if (step != step_) failures_ = repeated_failures_ = 0;
    step_ = step;
    while (!has_ended_) {
      if (repeated_failures_ >= max_repeated_failures || failures_ >= max_failures)
        base::fail<TimeoutError>(
            "{} generations in a row have ended without a step after step {}; the last error was: {}",
            failures_, step_, last_error_.empty() ? "none" : last_error_);
      if (failed_joins_ >= max_failed_joins)
        base::fail<TimeoutError>(
            "this process has joined {} generations in a row, and each has failed before its first step; the "
            "others go on without it. Check its network and its time limits; the last error was: {}",
            failed_joins_, last_error_.empty() ? "none" : last_error_);
      if (options_.on_wait) options_.on_wait(false);
      catch_up();
      if (has_ended_) break;
      const bool should_answer = is_member() || wait_until_needed();
      if (!should_answer) continue;
      take_part_in_roll_call();
      if (const std::optional<Rank> rank = decision_.rank_of(name_); rank && join(*rank)) return &*group_;
    }
    return nullptr;
  }

  void note_error(const Error& error) { last_error_ = error.what(); }

  bool someone_waits() {
    last_step_at_ = clock_.now();
    return someone_waits_.load(std::memory_order_relaxed);
  }

  bool end(bool is_complete) {
    base::require(group_.has_value(), "Membership::end() outside of a generation; call next() first");
    group_->barrier();  // ensures that rank 0 has saved the result before the run is marked as ended
    const Decision last{.kind = is_complete ? Decision::Kind::complete : Decision::Kind::stopped,
                        .identity = identity_};
    const Decision winner = Decision::decode(propose(decision_key(generation_ + 1), last.encode()));
    if (winner.kind != Decision::Kind::generation) adopt(winner, generation_ + 1);
    return has_ended_;
  }

  bool is_complete() const { return has_ended_ && decision_.kind == Decision::Kind::complete; }

  void abort(std::string_view reason) {
    const std::scoped_lock lock(mutex_);
    if (group_) group_->abort(reason);
  }

  const std::optional<Communicator>& group() const { return group_; }

  std::uint64_t generation() const { return generation_; }

  const std::string& change() const { return change_; }

 private:
  // ---- The store

  /// Retries a store operation while the store is unreachable.
  template <class Call>
  auto with_retries(const Call& call) {
    base::Backoff backoff({.first_sleep = Seconds(0.01), .longest_sleep = Seconds(1)});
    const Seconds begin = clock_.now();
    for (bool has_warned = false;; backoff.wait_once()) {
      try {
        return call();
      } catch (const SystemError& error) {
        if (clock_.now() - begin > rules_.max_wait)
          base::fail<TimeoutError>("the store has been unreachable for {:g} s: {}", rules_.max_wait.count(),
                                   error.what());
        if (!std::exchange(has_warned, true))
          log_(base::Level::warning, "{}; trying again for {:g} s", error.what(), rules_.max_wait.count());
      }
      if (options_.on_wait) options_.on_wait(false);
    }
  }

  std::optional<std::string> find(const std::string& key) {
    return with_retries([&] { return store_->find(key); });
  }

  std::string propose(const std::string& key, const std::string& value) {
    return with_retries([&] { return store_->propose(key, value); });
  }

  // ---- Decisions

  /// Whether this process is a rank of the newest generation that it knows.
  bool is_member() const { return decision_.rank_of(name_).has_value(); }

  void adopt(Decision decision, std::uint64_t generation) {
    decision_ = std::move(decision);
    silent_ranks_.clear();
    grace_ = Seconds(0);
    generation_ = generation;
    has_ended_ = decision_.kind != Decision::Kind::generation;
  }

  /// Reads the newest decision. A galloping search finds it: the stride doubles until a key is missing, and
  /// then halves.
  void catch_up() {
    std::uint64_t newest = generation_;
    std::optional<std::string> found;
    bool is_galloping = true;
    for (std::uint64_t stride = 1; stride > 0; stride = is_galloping ? 2 * stride : stride / 2) {
      std::optional<std::string> value = find(decision_key(newest + stride));
      is_galloping = is_galloping && value;
      if (!value) continue;
      newest += stride;
      found = std::move(value);
    }
    const bool is_first_read = !std::exchange(has_read_store_, true);
    if (!found) return;
    adopt(Decision::decode(*found), newest);
    // An end that was already in the store at startup belongs to an earlier run. It applies to this process
    // only if that run completed the same work.
    const bool is_other_run = decision_.kind == Decision::Kind::stopped || decision_.identity != identity_;
    if (is_first_read && is_other_run) has_ended_ = false;
  }

  void require_identity(const std::string& theirs) const {
    const std::string difference =
        base::describe_difference({"this process", identity_}, {"the run", theirs});
    base::require(difference.empty(), "{}; start all processes alike, or give each run its own store",
                  difference);
  }

  std::vector<Liveness> probe(const std::vector<Entry>& entries) const {
    std::vector<net::Contact> contacts;
    for (const Entry& entry : entries) contacts.push_back(entry.contact);
    return presence_.probe(contacts, network_.host_timeout / 20);
  }

  /// Waits until a process that is not in the generation should answer. Returns false if there is a new
  /// decision.
  bool wait_until_needed() {
    const bool is_full = rules_.max_ranks > 0 && std::ssize(decision_.ranks) >= rules_.max_ranks;
    base::Backoff backoff(poll_backoff);
    Seconds last_seen = clock_.now();
    for (Seconds next_probe{0};; backoff.wait_once()) {
      if (find(decision_key(generation_ + 1))) return false;
      if (clock_.now() >= next_probe) {
        const std::vector<Liveness> ranks = probe(decision_.ranks);
        if (std::ranges::count(ranks, Liveness::ended) == std::ssize(ranks)) return true;
        require_identity(decision_.identity);
        const auto unreachable = std::ranges::find(ranks, Liveness::unreachable);
        const bool reaches_all = unreachable == ranks.end();
        if (reaches_all)
          last_seen = clock_.now();
        else
          warn_unreachable(static_cast<std::size_t>(unreachable - ranks.begin()));
        // A process that cannot reach every rank would only interrupt the generation by answering. It does
        // answer eventually, since those hosts may be gone for good.
        const bool can_join = reaches_all && !is_full;
        const bool hosts_seem_gone = !reaches_all && clock_.now() - last_seen > rules_.max_wait / 10;
        if (can_join || hosts_seem_gone) return true;
        next_probe = clock_.now() + network_.host_timeout / 10;
      }
      if (find(entry_key(generation_ + 1, 0))) return true;
      if (options_.on_wait) options_.on_wait(false);
    }
  }

  /// Computes Entry::cannot_reach. A rank whose generation has made progress skips the probes.
  std::vector<std::string> unreachable_ranks() {
    if (is_member() && failures_ == 0) return {};
    RollCall probes;
    if (record_liveness(decision_.ranks, probes)) return {};
    const std::string& first = *probes.unreachable.begin();
    warn_unreachable(static_cast<std::size_t>(decision_.rank_of(first).value_or(0)));
    return {probes.unreachable.begin(), probes.unreachable.end()};
  }

  void warn_unreachable(std::size_t rank) {
    log_.once(base::Level::warning, "cannot connect to the process ({}); check the network and its firewalls",
              decision_.ranks[rank].contact.location);
  }

  /// Step 2: writes this process's entry to the first free slot.
  void answer() {
    Entry own{.name = name_,
              .contact = presence_.contact(),
              .step = step_,
              .roll_call = network_.host_timeout / 2,
              .grace = grace_,
              .cannot_reach = unreachable_ranks(),
              .identity = identity_};
    const Entry first = Entry::decode(propose(entry_key(generation_ + 1, 0), own.encode()));
    if (first.name == name_) return;
    const Liveness liveness = probe({first}).front();
    if (liveness == Liveness::alive && !is_member()) require_identity(first.identity);
    own.reaches_first = liveness != Liveness::unreachable;
    for (std::size_t slot = 1;; ++slot) {
      // Reading is cheaper than a proposal that loses.
      const std::string key = entry_key(generation_ + 1, slot);
      const std::optional<std::string> taken = find(key);
      if (Entry::decode(taken ? *taken : propose(key, own.encode())).name == name_) return;
    }
  }

  /// Probes processes, and records the results in `call`. Returns whether the hosts of all have answered.
  bool record_liveness(const std::vector<Entry>& processes, RollCall& call) const {
    const std::vector<Liveness> results = probe(processes);
    for (std::size_t i = 0; i < results.size(); ++i) {
      const std::string& name = processes[i].name;
      if (results[i] == Liveness::ended) call.ended.insert(name);
      if (results[i] == Liveness::unreachable)
        call.unreachable.insert(name);
      else
        call.unreachable.erase(name);
    }
    return std::ranges::count(results, Liveness::unreachable) == 0;
  }

  /// Steps 2 and 3: answers, then waits for a decision or proposes one.
  void take_part_in_roll_call() {
    answer();
    const std::string key = decision_key(generation_ + 1);
    const Seconds begin = clock_.now();
    std::optional<Seconds> first_rank_at = is_member() ? std::optional(begin) : std::nullopt;
    RollCall call{.previous = decision_, .silent = silent_ranks_};
    std::optional<std::string> decided;
    bool has_warned = false;
    for (base::Backoff backoff(poll_backoff); !(decided = find(key)); backoff.wait_once()) {
      record_liveness(call.missing(), call);
      // The time is taken before the entries are read. Otherwise an outage of the store could exclude a rank
      // that has answered meanwhile.
      const Seconds now = clock_.now();
      while (const auto entry = find(entry_key(generation_ + 1, call.entries.size()))) {
        call.entries.push_back(Entry::decode(*entry));
        if (!first_rank_at && decision_.rank_of(call.entries.back().name)) first_rank_at = clock_.now();
        backoff.reset();
      }
      call.waited = now - begin;
      if (first_rank_at) call.since_first_rank = now - *first_rank_at;
      // A process may have exited since it answered. Probe them all just before deciding, and check again.
      if (call.is_over(rules_)) call.reaches_all = record_liveness(call.entries, call);
      const bool is_over = call.is_over(rules_);
      const std::optional<Decision> proposal = is_over ? call.decide(rules_) : std::nullopt;
      if (proposal) {
        decided = propose(key, proposal->encode());
        break;
      }
      if (is_over && call.waited > rules_.max_wait)
        base::fail<TimeoutError>("fewer than {} processes have joined within {:g} s", rules_.min_ranks,
                                 rules_.max_wait.count());
      if (!is_over && call.waited > network_.host_timeout && !std::exchange(has_warned, true))
        warn_about_missing(call);
      if (options_.on_wait) options_.on_wait(is_over);
    }
    conclude(call, Decision::decode(*decided));
  }

  void warn_about_missing(const RollCall& call) const {
    const std::vector<Entry> missing = call.missing();
    if (missing.empty()) return;
    log_(base::Level::warning,
         "waiting for the process ({}), which has not answered the roll call for {:.0f} s; it may be in a "
         "long step, hang, or be cut off",
         missing.front().contact.location, call.waited.count());
  }

  /// Describes and counts the change, and adopts the decision.
  void conclude(RollCall& call, Decision decision) {
    const auto is_newcomer_in = [this](const Decision& generation) {
      const std::optional<Rank> rank = generation.rank_of(name_);
      return rank && generation.ranks[static_cast<std::size_t>(*rank)].is_newcomer;
    };
    const bool is_included = decision.rank_of(name_).has_value();
    if (!is_included && is_newcomer_in(decision_)) ++failed_joins_;
    if (is_included && !is_newcomer_in(decision)) failed_joins_ = 0;
    if (is_included) {
      // Another process may have decided before this one has probed anybody.
      std::vector<Entry> gone = decision_.ranks;
      std::erase_if(gone, [&](const Entry& entry) {
        return decision.rank_of(entry.name) || call.ended.contains(entry.name) ||
               call.unreachable.contains(entry.name);
      });
      if (decision.rank_of(name_) == 0) record_liveness(gone, call);
      change_ = describe_change(decision_, decision, call.ended, last_error_);
      const bool has_same_ranks =
          std::ranges::is_permutation(decision.ranks, decision_.ranks, {}, &Entry::name, &Entry::name);
      repeated_failures_ = has_same_ranks ? repeated_failures_ + 1 : 1;
      ++failures_;  // until next() is told of a step
    }
    adopt(std::move(decision), generation_ + 1);
  }

  // ---- Generations

  /// Throws if the group that is forming will never be complete.
  void require_ranks(Rank rank) {
    // Rank 0 waits for all, and the others for rank 0.
    const std::vector<Entry> awaited(decision_.ranks.begin(),
                                     rank == 0 ? decision_.ranks.end() : decision_.ranks.begin() + 1);
    const std::vector<Liveness> results = probe(awaited);
    if (const auto ended = std::ranges::find(results, Liveness::ended); ended != results.end())
      base::fail<PeerLostError>("rank {} has ended before it could join", ended - results.begin());
    for (std::size_t slot = 0; const auto entry = find(entry_key(generation_ + 1, slot)); ++slot) {
      if (const auto other = decision_.rank_of(Entry::decode(*entry).name))
        base::fail<PeerLostError>("rank {} has abandoned this generation before it was complete", *other);
    }
  }

  /// Step 4: forms the group of the current generation. Returns false if a rank has failed.
  bool join(Rank rank) {
    const Rendezvous rendezvous{
        .rank = rank,
        .size = static_cast<Rank>(decision_.ranks.size()),
        .put = [&](const std::string& key,
                   const std::string& value) { propose(key_of(generation_, key), value); },
        .get = [&](const std::string& key) { return find(key_of(generation_, key)).value_or(""); }};
    const bootstrap::Participant participant{.rank = rank,
                                             .size = rendezvous.size,
                                             .timeout = network_.host_timeout,
                                             .options = network_,
                                             .log = log_,
                                             .check = [&] { require_ranks(rank); }};
    last_error_.clear();
    try {
      const auto job = bootstrap::join_job(participant, rendezvous, store_->host());
      Communicator group = make_world(*job, {.timeout = timeout_, .uses_gpus = false, .is_generation = true});
      connections_ = job->connections();
      last_step_at_ = clock_.now();
      const std::scoped_lock lock(mutex_);
      group_.emplace(std::move(group));
      watched_generation_ = generation_;
    } catch (const PeerLostError& error) {
      note_error(error);
    } catch (const TimeoutError& error) {
      note_error(error);
    }
    wake_.notify_one();
    return group_.has_value();
  }

  /// Keeps what the failure detector of the generation has found, for the next roll call.
  void note_silent_ranks() {
    const auto connections = connections_.lock();
    if (!connections) return;
    for (const transport::Loss& loss : connections->watch().losses()) {
      if (loss.kind == transport::Loss::Kind::silent)
        silent_ranks_.insert(decision_.ranks[static_cast<std::size_t>(loss.rank)].name);
    }
  }

  /// Step 1: closes the communicator, and remembers why it failed.
  void leave() {
    std::optional<Communicator> old;
    {
      const std::scoped_lock lock(mutex_);
      old = std::exchange(group_, std::nullopt);
      watched_generation_ = 0;
      someone_waits_ = false;
    }
    last_step_at_.reset();
    const std::string failure = old ? collectives::state_of(*old).failure() : "";
    if (failure.empty()) return;
    last_error_ = failure;
    if (!has_ended_) note_silent_ranks();
    old->abort("it has left the generation");  // otherwise its destructor would wait for dead ranks
  }

  /// The loop of the thread that looks for newcomers, and for a decision without this rank.
  void watch() {
    base::mark_library_thread();
    std::unique_lock lock(mutex_);
    for (Seconds next_lookup{0}; !is_stopping_;) {
      // One rank is enough to notice a newcomer. The others look in case it cannot reach the store.
      // A newcomer that has answered keeps probing the ranks, and the port is cheaper to poll than the store.
      // So rank 0 reads the store after each probe, and otherwise ten times a second.
      wake_.wait_for(lock, Seconds(group_ && group_->rank() == 0 ? 0.01 : 1.0));
      const std::uint64_t generation = watched_generation_;
      lock.unlock();
      const bool reads_store = presence_.discard_probes() || clock_.now() >= next_lookup;
      if (reads_store) next_lookup = clock_.now() + Seconds(0.1);
      bool has_answer = false;
      bool is_replaced = false;
      try {
        has_answer = reads_store && generation > 0 && store_->find(entry_key(generation + 1, 0));
        const auto decision = has_answer ? store_->find(decision_key(generation + 1)) : std::nullopt;
        is_replaced = decision && Decision::decode(*decision).kind == Decision::Kind::generation;
      } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): training does not need the store
      }
      lock.lock();
      if (generation != watched_generation_ || !has_answer) continue;
      someone_waits_ = true;
      if (is_replaced) group_->abort("the run has gone on without this generation");
    }
  }

  base::OwningProcess process_;
  const MembershipOptions options_;
  const std::shared_ptr<Store> store_;
  const base::NetworkOptions network_;
  const Seconds timeout_;  ///< of collectives
  std::string identity_;
  const membership::Rules rules_;
  const std::string name_ = net::make_token().substr(0, 16);
  const base::Log log_{base::Level::warning,
                       fmt::format("{}, pid {}", base::host_name(), base::process_id())};
  const base::SteadyClock clock_;
  membership::Presence presence_;

  std::uint64_t generation_ = 0;  ///< of `decision_`
  Decision decision_;             ///< the newest that this process knows
  bool has_read_store_ = false;
  bool has_ended_ = false;
  std::string change_;
  std::uint64_t step_ = 0;
  int failures_ = 0;  ///< generations since `step_` has changed
  int repeated_failures_ = 0;
  int failed_joins_ = 0;
  std::string last_error_;               ///< of the last generation of this process
  std::optional<Seconds> last_step_at_;  ///< or else the start of the generation; empty outside of one
  Seconds grace_{0};                     ///< see Entry::grace
  std::weak_ptr<transport::TcpConnections> connections_;  ///< of `group_`
  std::set<std::string> silent_ranks_;                    ///< see RollCall::silent

  /// Guards the members below, which the watcher thread shares. Only the caller's thread changes `group_`.
  std::mutex mutex_;
  std::optional<Communicator> group_;
  std::uint64_t watched_generation_ = 0;  ///< the generation of `group_`; 0 without one
  bool is_stopping_ = false;
  std::atomic<bool> someone_waits_ = false;
  std::condition_variable wake_;
  std::thread watcher_;
};

Store::~Store() = default;

std::shared_ptr<Store> open_store(const std::string& location) {
  if (location.starts_with(membership::etcd_scheme)) return membership::open_etcd_store(location);
  base::require(!location.empty() && location.find("://") == std::string::npos,
                "invalid store '{}': expected a folder, or etcd://HOST:PORT/PREFIX", location);
  return membership::open_folder_store(location);
}

Membership::Membership(std::shared_ptr<Store> store, const MembershipOptions& options)
    : impl_(std::make_unique<Impl>(std::move(store), options)) {}

Membership::~Membership() {
  if (impl_->process().is_inherited()) base::leak(impl_);
}

void Membership::add_identity(std::string_view lines) {
  impl_->process().require_owner("Membership::add_identity");
  impl_->add_identity(lines);
}

bool Membership::run(const std::uint64_t& step, const std::function<bool(Communicator&)>& train) {
  while (Communicator* const group = next(step)) {
    try {
      if (train(*group) && end()) return true;
    } catch (const PeerLostError& error) {
      impl_->note_error(error);
    } catch (const TimeoutError& error) {
      impl_->note_error(error);
    }
  }
  return false;
}

Communicator* Membership::next(std::uint64_t step) {
  impl_->process().require_owner("Membership::next");
  return impl_->next(step);
}

bool Membership::someone_waits() {
  return impl_->someone_waits();
}

bool Membership::end(bool is_complete) {
  impl_->process().require_owner("Membership::end");
  return impl_->end(is_complete);
}

bool Membership::is_complete() const {
  return impl_->is_complete();
}

void Membership::abort(std::string_view reason) {
  impl_->process().require_owner("Membership::abort");
  impl_->abort(reason);
}

Rank Membership::rank() const {
  return impl_->group() ? impl_->group()->rank() : 0;
}

Rank Membership::size() const {
  return impl_->group() ? impl_->group()->size() : 1;
}

std::uint64_t Membership::generation() const {
  return impl_->generation();
}

const std::string& Membership::change() const {
  return impl_->change();
}

}  // namespace tutti
