// Members of an elastic run die, freeze, join and resume. Their ranks are threads. The seed chooses the
// events, but the steps at which the members notice them depend on timing, so the oracle gets a log of those.
#include <cmath>
#include <deque>
#include <future>
#include <mutex>
#include <thread>

#include "gpu/fakes/process_devices.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/seeds.hpp"
#include "support/skip.hpp"
#include "support/variable.hpp"
#include "unit/sync/synchronizer/random/oracle.hpp"
#include "unit/sync/synchronizer/random/trainee.hpp"

namespace tutti::random_runs {
namespace {

enum class Event : std::uint8_t { none, kill, join, failure, freeze };

/// When the events of a trial happen.
enum class Timing : std::uint8_t {
  /// Before a gradient, once the run has recovered from the previous event. A member dies by an exception, so
  /// this also works in real time, where the thread sanitizer can watch it.
  settled,
  /// In bursts, at any instant: also inside a collective, a recovery, a download and finish(). A member dies
  /// as if by SIGKILL.
  any_instant
};

struct Member {
  std::size_t id = 0;
  std::vector<Data> ranks = {};
  std::vector<Trainee::Checkpoint> checkpoints = {};  ///< of each rank
  Event fate = Event::none;                           ///< happens before its next gradient
  bool is_alive = true;
  bool is_outside = true;   ///< whether it waits to be admitted
  bool has_frozen = false;  ///< whether virtual time has ever frozen it
  bool has_ended = false;   ///< whether its program has returned
  std::future<void> thread = {};
  std::uint64_t generation = 0;  ///< in which next() has last returned
  Stint* stint = nullptr;        ///< null between generations
  Stint arrival = {};            ///< the start of the next one

  /// The number of its simulated process.
  int process() const { return static_cast<int>(id) + 1; }
};

class ElasticTrial {
 public:
  ElasticTrial(Trial& trial, Dice& dice, Timing timing)
      : trial_(trial), dice_(dice), timing_(timing), next_event_at_(1 + dice.below(35)) {
    for (std::uint64_t count = 1 + dice.below(3); count > 0; --count) add_member();
    for (std::uint64_t count = 1 + dice.below(4); count > 0; --count)
      events_.push_back(dice.any_of({Event::kill, Event::join, Event::join, Event::failure}));
    has_freezes_ = dice.one_in(virtual_time::is_active() ? 6 : 16);  // a freeze lasts for two timeouts
    if (has_freezes_) {
      events_.back() = Event::freeze;
      timeout_ = virtual_time::is_active() ? 3 : 20;
    }
    slow_member_ = dice.below(4);
  }

  void run() {
    if (dice_.one_in(4)) {
      trial_.notes += fmt::format(", resume at {}", next_event_at_);
      train_all(next_event_at_);
      earlier_exchanges_ = history_.rbegin()->second.begin()->second.exchanges;
      if (members_.size() > 1 && dice_.one_in(3)) {
        members_.front().is_alive = false;
        ++losses_;
        trial_.notes += " without 0";
      }
      if (dice_.one_in(2)) add_member();
    }
    train_all(trial_.steps);
    base::require(!models_.empty(), "no member has finished");
    base::require(std::ranges::count(models_, models_.front()) == std::ssize(models_),
                  "the final models differ");
    // A lost member may be the only one that has taken the steps since its last merged exchange began.
    const std::uint64_t lost_steps = trial_.has("local") ? losses_ * (trial_.period + 2 * trial_.delay) : 0;
    // The programs see nothing of a generation that ends before its first request, or begins inside finish().
    if (has_unseen_generation_) {
      trial_.notes += ", not replayed";
      check_progress(trial_, models_.front(), trial_.rates == Trial::Rates::flat, history_, lost_steps);
    } else {
      check_against_replay(trial_, models_.front(), history_, lost_steps);
    }
    if (timing_ == Timing::any_instant)
      base::require(longest_pause_ < allowed_pause_,
                    "the run has paused for {:.3f} s; expected less than {:.3f} s", longest_pause_.count(),
                    allowed_pause_.count());
  }

 private:
  Member& add_member() {
    Member& member = members_.emplace_back(Member{.id = members_.size()});
    for (int count = dice_.any_of({1, 1, 1, 1, 2, 3}); count > 0; --count)
      member.ranks.push_back(
          {.id = ranks_++, .samples = trial_.has_unequal_batches ? 1 + dice_.below(12) : 1});
    if (trial_.method == "bsp" && !trial_.sums && member.ranks.size() > 1 && dice_.one_in(2))
      member.ranks.back().end = dice_.below(trial_.steps);
    member.checkpoints.resize(member.ranks.size());
    trial_.notes += fmt::format(", +{}", member.ranks.size());
    return member;
  }

  Member* member_with(std::size_t id) {
    const std::scoped_lock lock(mutex_);
    return id < members_.size() ? &members_[id] : nullptr;
  }

  Rank living() const { return static_cast<Rank>(std::ranges::count(members_, true, &Member::is_alive)); }

  /// Before the last step, the members then save checkpoints and end.
  void train_all(std::uint64_t until) {
    until_ = until;
    {
      const std::scoped_lock lock(mutex_);
      for (Member& member : members_) {
        if (member.is_alive) start(member, living());
      }
    }
    if (timing_ == Timing::any_instant && until == trial_.steps) disturb_at_any_instant();
    // Members may still be added meanwhile.
    for (std::size_t id = 0; Member* const member = member_with(id); ++id) {
      if (member->thread.valid()) member->thread.get();
    }
    base::require(error_.empty(), "{}", error_);
  }

  void start(Member& member, Rank expected) {
    member.is_outside = true;
    member.stint = nullptr;
    member.has_ended = false;
    member.generation = 0;
    member.thread = std::async(std::launch::async, [this, &member, expected] {
      if (virtual_time::is_active()) virtual_time::become_process(member.process());
      LocalOptions options;
      options.core.log_level = "error";
      if (trial_.is_on_gpu)
        options.devices = [](Rank) {
          return cuda::make_devices(fakes::process_devices().device, nullptr, "not in this test");
        };
      const std::vector<std::string> errors =
          local_errors(static_cast<Rank>(member.ranks.size()), options,
                       [&](Communicator& site) { run_rank(member, site, expected); });
      const std::scoped_lock lock(mutex_);
      const bool is_too_late = errors.front().find("ended without this process") != std::string::npos &&
                               (member.is_outside || member.has_frozen);
      member.has_ended = true;
      const std::string error = fmt::format("{}", fmt::join(errors, ""));
      if (member.is_alive && !is_too_late && !error.empty() && error_.empty())
        error_ = fmt::format("member {}: {}", member.id, error);
    });
  }

  void run_rank(Member& member, Communicator& site, Rank expected) {
    const auto rank = static_cast<std::size_t>(site.rank());
    Trainee trainee(trial_, member.ranks[rank], fakes::process_devices().device,
                    /*has_plain_loop=*/(test_seed() / 2 + member.id) % 2 == 0);
    Synchronizer* created = nullptr;
    Membership members(open_store(folder_.path("store")),
                       {.expected_ranks = expected,
                        .timeout = timeout_,
                        .host_timeout = has_freezes_ ? timeout_ : 0,
                        .on_wait = [&](bool) { note_wait(member, *created); }});
    Synchronizer sync(members, site, trainee.tensors(),
                      with_log_of_transfers(trainee.options(), member, rank == 0));
    created = &sync;
    if (trial_.has_unequal_batches) sync.set_batch_size(member.ranks[rank].samples, 0);
    if (!member.checkpoints[rank].state.empty()) trainee.resume(sync, member.checkpoints[rank]);
    for (;;) {
      const std::optional<Synchronizer::Request> request = trainee.next(sync, until_);
      if (rank == 0) record(member, members, sync, request);
      if (!request) break;
      if (rank == 0 && request->wants_gradient) disturb(member, members, request->step);
      if (trial_.sums)
        sync.set_batch_size(6 / member.ranks.size(), 6 * static_cast<std::uint64_t>(members.size()));
      trainee.answer(sync, *request, members.size() * site.size());
    }
    if (until_ < trial_.steps) {
      member.checkpoints[rank] = trainee.checkpoint(sync.save());
      ++saved_;
      return await([this] { return saved_ == ranks_; });
    }
    const std::uint64_t last_generation = members.generation();
    sync.finish();
    base::require(sync.step() == trial_.steps, "the run has ended at step {}", sync.step());
    check_statistics(trial_, sync.statistics());
    if (rank == 0) end_stint(member, sync);
    const Vector model = trainee.model();
    const std::scoped_lock lock(mutex_);
    note_progress();
    models_.push_back(model);
    if (members.generation() != last_generation + 1) has_unseen_generation_ = true;
  }

  // ---- The log

  /// The callbacks would take the place of Adam's tensors, and its runs are not replayed anyway.
  SyncOptions with_log_of_transfers(SyncOptions options, Member& member, bool is_leader) const {
    if (trial_.task == Trial::Task::adam) return options;
    options.hooks.pack_state = [&member](bool with_replica) {
      return fmt::format("{} {}", member.id, with_replica);
    };
    options.hooks.unpack_state = [&member, is_leader](std::string_view bytes) {
      if (!is_leader) return;
      member.arrival.source = std::stoul(std::string(bytes));
      member.arrival.begins_at_global_model = bytes.ends_with("false");
    };
    return options;
  }

  SyncStatistics statistics_of(const Synchronizer& sync) const {
    SyncStatistics now = sync.statistics();
    now.exchanges += earlier_exchanges_;
    now.exchanges_due += earlier_exchanges_;
    return now;
  }

  void record(Member& member, const Membership& members, const Synchronizer& sync,
              const std::optional<Synchronizer::Request>& request) {
    const SyncStatistics now = statistics_of(sync);
    if (request && request->wants_gradient) check_exchanges(trial_, request->step, now);
    const std::scoped_lock lock(mutex_);
    if (member.stint == nullptr) {
      if (!member.is_outside && members.generation() != member.generation + 1) has_unseen_generation_ = true;
      member.generation = members.generation();
      member.is_outside = false;
      member.stint = &(history_[member.generation][member.id] = std::exchange(member.arrival, {}));
      member.stint->ranks = member.ranks;
      member.stint->pace = now.pace;
    }
    member.stint->record(request, sync.step(), now);
    furthest_step_ = std::max(furthest_step_, sync.step());
    note_progress();
  }

  void note_progress() {
    if (timing_ != Timing::any_instant) return;
    const Seconds now = virtual_time::elapsed();
    longest_pause_ = std::max(longest_pause_, now - last_progress_.value_or(now));
    last_progress_ = now;
  }

  void note_wait(Member& member, const Synchronizer& sync) {
    end_stint(member, sync);
    const std::scoped_lock lock(mutex_);
    // It has received a state, but that generation has ended before its first request.
    if (member.arrival.source) has_unseen_generation_ = true;
  }

  void end_stint(Member& member, const Synchronizer& sync) const {
    if (member.stint != nullptr)
      std::exchange(member.stint, nullptr)->record({}, sync.step(), statistics_of(sync));
  }

  // ---- Events

  /// Whether all members train in one generation, which has begun after the last event.
  bool is_settled(const Membership& members) const {
    return members.generation() > event_generation_ && members.size() == living() &&
           std::ranges::all_of(members_, [&](const Member& each) {
             return !each.is_alive || each.generation == members.generation();
           });
  }

  void begin_event(const Membership& members) {
    Event event = events_.front();
    events_.pop_front();
    if (living() == 1) event = Event::join;
    event_generation_ = members.generation();
    next_event_at_ = furthest_step_ + 2 + dice_.below(12);
    cause(event, any_living_member());
  }

  Member& any_living_member() {
    std::size_t id = dice_.below(members_.size());
    while (!members_[id].is_alive) id = (id + 1) % members_.size();
    return members_[id];
  }

  void cause(Event event, Member& victim) {
    trial_.notes += fmt::format(
        ", {} at {}", std::array{"", "kill", "join", "failure", "freeze"}[static_cast<std::size_t>(event)],
        furthest_step_);
    if (event == Event::join) return start(add_member(), 1);
    trial_.notes += fmt::format(" of {}", victim.id);
    if (event != Event::failure) ++losses_;
    if (timing_ == Timing::settled || event == Event::failure) {
      victim.fate = event;
    } else if (event == Event::freeze) {
      const Seconds duration(1e-3 * static_cast<double>(dice_.below(8000)));
      virtual_time::freeze(victim.process(), duration);
      victim.has_frozen = true;
      allowed_pause_ += duration + Seconds(timeout_);
    } else {
      virtual_time::kill(victim.process());
      victim.is_alive = false;
      // Its thread never ends, so nobody may wait for it.
      static_cast<void>(new std::future(std::move(victim.thread)));
      // Since its last request, it may have skipped steps and begun an exchange, or even entered a
      // generation.
      if (victim.stint != nullptr)
        victim.stint->last_step = trial_.steps;
      else
        has_unseen_generation_ = true;
    }
  }

  /// Causes two bursts of events. Half of the second ones come when the first member is about to finish.
  void disturb_at_any_instant() {
    const std::uint64_t near_end = trial_.steps - dice_.below(3);
    for (const std::uint64_t step :
         {furthest_step_ + 2 + dice_.below(30), dice_.one_in(2) ? near_end : 50 + dice_.below(40)}) {
      await([&] { return furthest_step_ >= step; });
      for (std::uint64_t count = 1 + dice_.below(3); count > 0; --count) {
        // From 0.2 to 20 ms, which is about as long as a recovery takes.
        std::this_thread::sleep_for(
            Seconds(2e-4 * std::pow(100, 1e-3 * static_cast<double>(dice_.below(1000)))));
        const std::scoped_lock lock(mutex_);
        Member& victim = any_living_member();
        const bool is_dispensable =
            !victim.has_ended && std::ranges::any_of(members_, [&](const Member& other) {
              return &other != &victim && other.is_alive && !other.is_outside && !other.has_frozen;
            });
        const Event loss = has_freezes_ && dice_.one_in(2) ? Event::freeze : Event::kill;
        cause(is_dispensable ? dice_.any_of({loss, loss, loss, Event::join, Event::join, Event::failure})
                             : Event::join,
              victim);
      }
    }
  }

  void disturb(Member& member, Membership& members, std::uint64_t step) {
    std::unique_lock lock(mutex_);
    const bool has_time = until_ == trial_.steps && furthest_step_ + 2 * trial_.period + 15 < trial_.steps;
    // The run would end after three generations without a step.
    if (timing_ == Timing::settled && !events_.empty() && has_time && step >= next_event_at_ &&
        !member.stint->steps.empty() && is_settled(members))
      begin_event(members);
    const Event fate = std::exchange(member.fate, Event::none);
    if (fate == Event::kill) {
      member.is_alive = false;
      throw Error("killed");
    }
    const bool expects_newcomer = std::ranges::any_of(members_, &Member::is_outside);
    lock.unlock();
    if (fate == Event::failure) members.abort("a test");
    if (fate == Event::freeze) {
      await([&] { return history_.rbegin()->first > member.generation || !models_.empty(); });
      lock.lock();
      member.is_outside = true;
      return;
    }
    // No verdict depends on these pauses. They let newcomers arrive in time, and members drift apart.
    if (timing_ == Timing::any_instant)
      return std::this_thread::sleep_for(Seconds(member.id == slow_member_ ? 5e-3 : 2e-3));
    for (int i = 0; i < 40 && expects_newcomer && !members.someone_waits(); ++i)
      std::this_thread::sleep_for(Seconds(1e-3));
    if (member.id == slow_member_) std::this_thread::sleep_for(Seconds(5e-4));
  }

  /// Waits until the condition is true, or a member has failed.
  void await(const std::function<bool()>& condition) {
    for (;; std::this_thread::sleep_for(Seconds(1e-3))) {
      const std::scoped_lock lock(mutex_);
      if (condition() || !error_.empty()) return;
    }
  }

  Trial& trial_;
  Dice& dice_;
  const Timing timing_;
  const Folder folder_;
  bool has_freezes_ = false;
  double timeout_ = 60;
  std::size_t slow_member_ = 0;
  std::uint64_t until_ = 0;
  std::uint64_t earlier_exchanges_ = 0;  ///< before the resume, at which the counts begin anew
  std::atomic<std::uint64_t> saved_ = 0;

  std::mutex mutex_;  ///< guards all below
  std::deque<Member> members_;
  std::uint64_t ranks_ = 0;
  std::deque<Event> events_;
  std::uint64_t next_event_at_;
  std::uint64_t event_generation_ = 0;
  std::uint64_t furthest_step_ = 0;
  History history_;
  bool has_unseen_generation_ = false;
  std::vector<Vector> models_;
  std::string error_;
  std::uint64_t losses_ = 0;  ///< kills and freezes
  std::optional<Seconds> last_progress_;
  Seconds longest_pause_{0};  ///< in which no member has received a request or finished
  Seconds allowed_pause_{3};
};

void run_elastic_trial(Timing timing) {
  const Variable quiet("TUTTI_LOG_LEVEL", "error");
  const Variable devices("TUTTI_TEST_DEVICES", "open");
  // In shared memory, ranks notice a kill by the process ID, which all members have in common here.
  const Variable shared_memory("TUTTI_SHM", timing == Timing::settled && test_seed() % 2 == 1 ? "on" : "off");
  run_trial(true, [timing](Trial& trial, Dice& dice) {
    trial.crashes_at_any_instant = timing == Timing::any_instant;
    // Bursts often keep a run from being replayed. This task then still shows every step that is lost.
    if (trial.crashes_at_any_instant && dice.one_in(2)) {
      trial.task = Trial::Task::constant;
      trial.rates = Trial::Rates::flat;
      trial.is_bf16 = false;
    }
    ElasticTrial(trial, dice, timing).run();
  });
}

}  // namespace

TEST_CASE("random elastic runs learn what their method says", "[seeds=48/1000]") {
  run_elastic_trial(Timing::settled);
}

TEST_CASE("random elastic runs survive crashes at any instant", "[seeds=48/1000]") {
  skip_in_real_time();
  run_elastic_trial(Timing::any_instant);
}

}  // namespace tutti::random_runs
