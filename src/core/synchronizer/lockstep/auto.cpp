#include "synchronizer/lockstep/auto.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <deque>
#include <limits>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/internal.hpp"
#include "compressed_allreduce/device.hpp"
#include "membership/download.hpp"
#include "reducer/buckets.hpp"
#include "reducer/cost.hpp"
#include "synchronizer/lockstep/catch_up.hpp"
#include "synchronizer/lockstep/fragment_sum.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/saved_state.hpp"
#include "synchronizer/stepper.hpp"
#include "tutti/catalog.hpp"

namespace tutti::synchronizer {
namespace {

/// Measurements that differ by less than this factor may be equal.
constexpr double noise = 1.25;
/// A newcomer's link counts as this many times slower than it is, since it needs most of it to catch up.
constexpr double newcomer_reserve = 3;

/// The cost of an allreduce; see methods::Job.
struct Link {
  double latency = 0;
  double seconds_per_byte = 0;
};

/// Times allreduces that grow until their transfer takes long enough to be measured, or until they have the
/// size of the model. Collective.
Link measure_link(const Run& run) {
  Link link;
  constexpr double long_transfer = 0.04;  // seconds; also longer than the burst that traffic shaping allows
  const std::size_t max_count = std::clamp<std::size_t>(run.parameters.size(), 1, std::size_t{4} << 20U);
  std::vector<float> values(1);
  const auto allreduce = [&] { run.world.allreduce(values, Op::sum, run.sum_of("measured allreduce")); };
  const auto per_byte = [&](double seconds, std::size_t element_bytes) {
    return base::time_for_bytes(seconds, link.latency) / static_cast<double>(values.size() * element_bytes);
  };
  link.latency = reducer::agreed_time(run.world, run.clock, 3, allreduce);
  double seconds = 0;
  do {
    values.resize(std::min(max_count, std::max<std::size_t>(2048, values.size() * 4)));
    seconds = reducer::agreed_time(run.world, run.clock, 1, allreduce);
  } while (values.size() < max_count && seconds - link.latency < std::max(long_transfer, 2 * link.latency));
  // The first call of a size also makes connections and buffers.
  const int times = seconds < long_transfer ? 3 : 1;
  if (seconds < 10 * long_transfer) seconds = reducer::agreed_time(run.world, run.clock, times, allreduce);
  link.seconds_per_byte = per_byte(seconds, sizeof(float));

  // A short allreduce may send more than the minimum to save rounds, which a codec never does.
  values.resize(std::min(max_count, 2 * values.size()));
  const std::unique_ptr<Codec> bf16 = codecs::make_codec("bf16");
  Array<float> unused;
  FragmentSum sum(run, {0, std::min(values.size(), run.parameters.size())}, bf16.get(), 0, unused);
  seconds = reducer::agreed_time(run.world, run.clock, times, [&] {
    sum.start(values, {}, 0);
    sum.wait();
  });
  link.seconds_per_byte = std::min(link.seconds_per_byte, per_byte(seconds, sizeof(bfloat16)));
  return link;
}

/// Watches how long this rank waits, in windows of one period, and says when the plan needs a review.
class Watch {
 public:
  /// `accepted` is the overhead that a review has found no better plan for.
  Watch(const Run& run, std::uint64_t period, double accepted)
      : run_(run), period_(std::max(period, min_period)), accepted_(accepted) {
    begin_window();
  }

  /// Call it before each step.
  void update() {
    const Seconds computed = run_.timer.computed() - computed_;
    if (run_.step < first_step_ + period_ || computed <= Seconds(0)) return;
    overheads_.push_back((run_.timer.waited() - waited_) / computed);
    if (overheads_.size() > windows) overheads_.pop_front();
    begin_window();
  }

  bool exceeds(double allowed) const {
    return overheads_.size() == windows && std::ranges::min(overheads_) > allowed + noise * accepted_;
  }

  /// The waiting time for each second of computing.
  double overhead() const { return overheads_.empty() ? 0 : std::ranges::min(overheads_); }

 private:
  static constexpr std::size_t windows = 3;
  static constexpr std::uint64_t min_period = 4;

  void begin_window() {
    first_step_ = run_.step;
    computed_ = run_.timer.computed();
    waited_ = run_.timer.waited();
  }

  const Run& run_;
  std::uint64_t period_;
  double accepted_;
  std::deque<double> overheads_;  ///< of the last windows
  std::uint64_t first_step_ = 0;
  Seconds computed_{0};
  Seconds waited_{0};
};

/// Runs the method `auto`: it chooses a *plan*, a setting of bsp or local, and passes all calls on to the
/// stepper of that.
///
/// **The first plan** needs the time of a step. So the first gradient is computed before there is a stepper,
/// and handed to it afterwards. A first step is often slow, which gives a plan that communicates too much;
/// the first review corrects that.
///
/// **A review** allgathers the step times and may benchmark the link again, which blocks all ranks. So it
/// runs only on request. A rank requests one (it "votes") by a flag that is sent along with an exchange, if
/// - its waiting time has exceeded the allowed overhead in three periods in a row,
/// - ranks have joined or left,
/// - its step time differs much from that of the first step, or
/// - the link is due for another benchmark, in case it has become faster. Benchmarks are spaced so that they
///   take at most 1 % of the time.
///
/// All ranks see the flag after the same step. Rank 0 then chooses the plan, and logs it in the journal.
///
/// **A newcomer** that downloads from a rank counts with its link already. So a slow one makes the run leave
/// bsp, which has no global model to download, and choose exchanges that are small enough for it to catch up.
/// It is held back until a review has done that.
///
/// **A change of plan** merges what is in flight, and keeps global model, outer momentum and residuals.
class PlanningStepper final : public Stepper {
 public:
  PlanningStepper(Run& run, const methods::PlanningPolicy& policy) : run_(run), policy_(policy) {
    first_payload_ = Array<float>(run.workspace());
    run.statistics.plan.clear();
    run.review = {};
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (!stepper_ && has_data) {
      if (first_payload_.empty()) first_payload_.assign_zeros(Payload::size_for(run_));
      return Request{.wants_gradient = true,
                     .shares_gradient = true,
                     .blocks = true,
                     .batch = run_.step,
                     .step = run_.step};
    }
    if (!stepper_) {
      first_payload_.release();  // of a request that the program has withdrawn
      choose_first_plan(false);
    }
    if (!stepper_) {
      run_.out_of_data = true;
      return {};
    }
    if (run_.replay) {
      if (const auto plan = run_.replay->plan(run_.step)) adopt(*plan, has_data, "as recorded");
    } else {
      if (run_.review.is_due) review(has_data);
      if (run_.uploads() != nullptr && std::exchange(announced_limit_, newcomer_limit()) != newcomer_limit())
        run_.uploads()->hold_back_slower_than(newcomer_limit() / newcomer_reserve);
      run_.review.is_wanted = wants_review();
    }
    if (run_.stopped) return {};  // the review has read a stop request
    return stepper_->begin_step(until, has_data);
  }

  std::optional<Request> after_gradient(std::uint64_t until, bool is_computed) override {
    if (!stepper_) {
      choose_first_plan(true);
      stepper_->begin_step(until, true);
      stepper_->set_payload(std::exchange(first_payload_, Array<float>()));
    }
    return stepper_->after_gradient(until, is_computed);
  }

  void after_update(std::uint64_t until) override { stepper_->after_update(until); }

  std::span<float> payload() override { return stepper_ ? stepper_->payload() : first_payload_.span(); }

  void ready(std::size_t parameter) override {
    if (stepper_) stepper_->ready(parameter);
  }

  bool is_sending() const override { return stepper_ && stepper_->is_sending(); }

  AveragedModel write_averaged_parameters(const std::function<void()>& before_writing) override {
    return stepper_ ? stepper_->write_averaged_parameters(before_writing) : AveragedModel();
  }

  void finish() override {
    if (stepper_) stepper_->finish();
  }

  Reducer* gradient_reducer() override { return stepper_ ? stepper_->gradient_reducer() : nullptr; }

  void make_overdue_exchanges() override {
    if (stepper_) stepper_->make_overdue_exchanges();
  }

  void drain() override {
    if (stepper_) stepper_->drain();
  }

  void save(State& common, State& own) override {
    if (!stepper_) return;
    common.set(plan_name, run_.statistics.plan);
    stepper_->save(common, own);
  }

  void save_portable(State& common, State& own) override {
    if (!stepper_) return;
    common.set(plan_name, run_.statistics.plan);
    stepper_->save_portable(common, own);
  }

  // A state without a plan is that of another method, or of a run that had not begun.
  void restore(const State& state) override {
    if (!state.contains(plan_name)) return;
    create_stepper(state.text(plan_name));
    stepper_->restore(state);
  }

 private:
  void choose_first_plan(bool has_data) {
    if (!collectives::on_any_rank(run_.world, has_data)) return;
    if (!run_.replay) return review(has_data);
    const std::optional<std::string> plan = run_.replay->plan(run_.step);
    base::require(plan.has_value(), "the journal has no plan for step {}; it is incomplete", run_.step);
    adopt(*plan, has_data, "as recorded");
  }

  bool wants_review() {
    watch_->update();
    // These ranks have not been measured yet, since they have restored their plan.
    if (!reviewed_at_) return run_.timer.step_time() > Seconds(0);
    if (newcomer_seconds_per_byte() > newcomer_limit() || was_first_step_misleading()) return true;
    // Reviews take at most a fifth of the time while ranks wait, and otherwise a hundredth.
    constexpr Seconds min_idle_interval{10};
    const Seconds age = run_.clock.now() - *reviewed_at_;
    if (watch_->exceeds(policy_.overhead)) return age > 4 * review_time_;
    return age > std::max(100 * review_time_, min_idle_interval) && run_.statistics.plan != "bsp";
  }

  /// Whether this rank's steps take a very different time than the first plan has assumed. With bsp the
  /// answer is no: leaving it cannot be undone, so that decision waits for more steps.
  bool was_first_step_misleading() const {
    constexpr std::uint64_t min_steps = 4;
    if (!first_step_seconds_ || is_in_bsp() || run_.timer.steps() < min_steps) return false;
    const double ratio = run_.timer.step_time().count() / *first_step_seconds_;
    return std::max(ratio, 1 / ratio) > noise * noise;
  }

  bool is_in_bsp() const { return run_.statistics.plan.starts_with("bsp"); }

  double newcomer_seconds_per_byte() const {
    return run_.uploads() != nullptr ? newcomer_reserve * run_.uploads()->seconds_per_byte() : 0;
  }

  /// The plan suits newcomers whose links take up to this time for a byte.
  double newcomer_limit() const { return 2 * seconds_per_byte_; }

  void review(bool has_data) {
    if (stepper_) stepper_->await();
    run_.review = {};
    methods::Job job = measure_steps(has_data);
    if (job.step_seconds.empty()) return;
    first_step_seconds_ = stepper_ ? std::nullopt : std::optional(job.step_seconds.front());
    add_link(job);
    seconds_per_byte_ = job.seconds_per_byte;
    double overhead = !has_data ? std::numeric_limits<double>::infinity() : watch_ ? watch_->overhead() : 0;
    run_.world.allreduce(overhead, Op::min, {.name = "overhead"});
    const std::string plan =
        collectives::broadcast_string(run_.world, run_.world.rank() == 0 ? decide(job, overhead) : "");
    reviewed_at_ = run_.clock.now();
    reviewed_step_ = run_.step;
    if (plan.empty() || plan == run_.statistics.plan) {
      const double accepted = plan.empty() ? 0 : watch_->overhead();
      watch_.emplace(run_, period(), accepted);
      return;
    }
    const auto [fastest, slowest] = std::ranges::minmax(job.step_seconds);
    adopt(
        plan, has_data,
        fmt::format(
            "a step takes {:.3g}{} ms, and an allreduce of the model {:.3g} ms, with a latency of {:.3g} ms",
            1e3 * fastest, slowest > noise * fastest ? fmt::format(" to {:.3g}", 1e3 * slowest) : "",
            1e3 * job.allreduce_seconds(sizeof(float)), 1e3 * job.latency));
  }

  /// Returns a description of the job that lacks only the link. Collective.
  methods::Job measure_steps(bool has_data) {
    if (!codec_costs_) {
      codec_costs_.emplace().parameters = static_cast<double>(run_.parameters.size());
      add_codec_costs(*codec_costs_, collectives::state_of(run_.world).topology(),
                      reducer::compresses_in_levels(run_.world, run_.options.reducer.order),
                      run_.workspace().stream().has_value());
      const std::array costs{&codec_costs_->int8, &codec_costs_->int4, &codec_costs_->sparse};
      std::array slowest{costs[0]->seconds, costs[1]->seconds, costs[2]->seconds};
      run_.world.allreduce(slowest, Op::max, {.name = "rates of codecs"});
      for (std::size_t i = 0; i < costs.size(); ++i) costs[i]->seconds = slowest[i];
    }
    methods::Job job = *codec_costs_;
    job.may_use_bsp = run_.replicas == Replicas::identical;
    // A simulated step may take no time at all.
    const bool has_stepped = !stepper_ || run_.timer.computed() > Seconds(0);
    const double own = has_data && has_stepped ? std::max(run_.timer.step_time().count(), 1e-9) : 0;
    job.step_seconds = run_.world.allgather_value(own, {.name = "step times"});
    std::erase(job.step_seconds, 0.0);
    // First steps differ by chance, and leaving bsp for that reason could not be undone.
    if (!stepper_ && !job.step_seconds.empty()) job.step_seconds = {std::ranges::max(job.step_seconds)};
    return job;
  }

  /// Completes a description of the job with the slowest link of members and newcomers. Collective.
  ///
  /// Benchmarking a slow link takes seconds. It is skipped if the cached result, together with the new step
  /// times or a joining rank's link, already shows that the plan must change.
  void add_link(methods::Job& job) {
    double newcomers = newcomer_seconds_per_byte();
    if (run_.elastic) run_.world.allreduce(newcomers, Op::max, {.name = "links of newcomers"});
    job.may_be_sparse = newcomers == 0;
    const auto apply = [&](const Link& link) {
      job.latency = link.latency;
      job.seconds_per_byte = std::max(link.seconds_per_byte, newcomers);
    };
    if (link_) {
      apply(*link_);
      if (collectives::on_any_rank(run_.world, !is_plausible(job))) return;
    }
    const Seconds begin = run_.clock.now();
    apply(link_.emplace(measure_link(run_)));
    review_time_ = run_.clock.now() - begin;
  }

  /// Returns the plan to follow, or "" if the current one stays for now, and ranks should go on watching.
  /// `overhead` is that of the rank that waits least.
  std::string decide(methods::Job job, double overhead) {
    if (!is_plausible(job)) {
      const std::string plan = methods::plan_for(job, policy_);
      if (!is_in_bsp() || !is_only_uneven(job, plan) || has_slower_hardware(job)) return plan;
    } else if (is_in_bsp() && overhead > noise * policy_.overhead_of_bsp()) {
      // Ranks lose time that neither link nor medians explain, as when they are slow at random.
      job.may_use_bsp = false;
    } else {
      doubts_ = 0;
      return run_.statistics.plan;
    }
    return has_lasted() ? methods::plan_for(job, policy_) : "";
  }

  /// Whether errors of measurement could explain the current plan. A latency is the least certain.
  bool is_plausible(const methods::Job& job) const {
    for (const double step_error : {1.0, 1 / noise, noise}) {
      for (const double latency_error : {1.0, 0.5, 2.0}) {
        methods::Job similar = job;
        for (double& seconds : similar.step_seconds) seconds *= step_error;
        similar.latency *= latency_error;
        if (methods::plan_for(similar, policy_) == run_.statistics.plan) return true;
      }
    }
    return false;
  }

  /// Whether a plan leaves bsp only because some ranks are slow.
  bool is_only_uneven(methods::Job job, std::string_view plan) const {
    job.step_seconds = {std::ranges::max(job.step_seconds)};
    return !plan.starts_with("bsp") && methods::plan_for(job, policy_).starts_with("bsp");
  }

  /// Whether some rank has been a straggler since the first steps, which suggests slower hardware. If so,
  /// the run switches from bsp to local SGD immediately. Other stragglers must show up in five consecutive
  /// measurements of the step times, which can take minutes; see has_lasted().
  bool has_slower_hardware(const methods::Job& job) const {
    constexpr std::uint64_t last_step_of_first_review = 20;
    constexpr double min_gap = 0.1;  // seconds; smaller differences may be OS jitter
    const auto [fastest, slowest] = std::ranges::minmax(job.step_seconds);
    return run_.step <= last_step_of_first_review && slowest > std::max(2 * fastest, fastest + min_gap);
  }

  /// Counts a doubt about bsp that the link does not explain. There is no way back, so it must last for
  /// several reviews in a row.
  bool has_lasted() {
    constexpr int min_reviews = 5;
    constexpr std::uint64_t max_gap = 100;  // steps, unless reviews are rarer for their cost
    const bool follows_last = run_.step - reviewed_step_ <= max_gap ||
                              (reviewed_at_ && run_.clock.now() - *reviewed_at_ <= 20 * review_time_);
    doubts_ = follows_last ? doubts_ + 1 : 1;
    return doubts_ >= min_reviews;
  }

  void adopt(const std::string& plan, bool has_data, std::string_view reason) {
    if (plan == run_.statistics.plan) return;
    State method;
    State residuals;
    const bool had_no_global_model = gradient_reducer() != nullptr;
    if (Reducer* const reducer = gradient_reducer()) {
      if (run_.has_codec_state) residuals = reducer->save_local();
      make_replicas_equal(run_, has_data);
    } else if (stepper_) {
      stepper_->drain();
      stepper_->save_portable(method, method);
      method.erase(fragments_prefix);  // the new plan cuts the model elsewhere
    }
    create_stepper(plan);
    stepper_->restore(method);
    if (Reducer* const reducer = gradient_reducer(); reducer != nullptr && !residuals.empty())
      reducer->restore_local(residuals);
    if (had_no_global_model && gradient_reducer() == nullptr && run_.elastic) {
      stepper_->save_portable(method, method);
      upload_first_global_model(run_, method);
    }
    run_.journal(plan_journal_line(run_.step, plan));
    // The plan is no warning, but whoever sees those should see it.
    if (run_.world.rank() == 0 && collectives::log_of(run_.world).is_enabled(base::Level::warning))
      base::Log(base::Level::info, "auto")(base::Level::info, "from step {} on, the method is {} ({})",
                                           run_.step, plan, reason);
  }

  void create_stepper(const std::string& plan) {
    stepper_.reset();
    const auto [method, codec] = split_setting(plan);
    phases_ = methods::make_phases(method, run_.world.rank(), run_.world.size(), run_.options.steps,
                                   run_.options.reducer.seed, "the plan");
    base::require(phases_.size() == 1 && methods::has<methods::LockstepPolicy>(phases_.front()),
                  "'{}' is not a plan of the method auto; the saved state or the journal is damaged", plan);
    if (run_.workspace().stream()) compressed_allreduce::require_kernels(codec);  // a journal may name any
    run_.codec = codec;
    run_.has_codec_state = run_.has_codec_state || !codec.empty();
    stepper_ = make_stepper(run_, std::get<methods::LockstepPolicy>(phases_.front().policy));
    run_.statistics.plan = plan;
    watch_.emplace(run_, period(), 0);
  }

  std::uint64_t period() const {
    return std::get<methods::LockstepPolicy>(phases_.front().policy).schedule.period;
  }

  Run& run_;
  const methods::PlanningPolicy& policy_;
  Array<float> first_payload_;
  std::vector<methods::Phase> phases_;  ///< the only one of the plan
  std::unique_ptr<Stepper> stepper_;    ///< null before the first plan
  std::optional<methods::Job> codec_costs_;
  std::optional<Watch> watch_;
  std::optional<Seconds> reviewed_at_;
  std::uint64_t reviewed_step_ = 0;
  std::optional<double> first_step_seconds_;  ///< on the slowest rank; empty from the second review on
  std::optional<Link> link_;                  ///< result of the last link benchmark
  Seconds review_time_{0};                    ///< duration of the last link benchmark
  double announced_limit_ = -1;
  double seconds_per_byte_ = 0;  ///< of the last review
  int doubts_ = 0;               ///< on rank 0; see has_lasted()
};

}  // namespace

void add_codec_costs(methods::Job& job, const collectives::Topology& topology, bool in_levels, bool on_gpu) {
  job.senders = in_levels ? topology.top_groups() : topology.ranks();
  job.rails = in_levels ? static_cast<double>(topology.shares()) : 1;
  job.bytes_per_rail = static_cast<double>(collectives::efficient_message_bytes) * job.senders;
  const auto cost_of = [&](std::string_view spec) {
    reducer::CodecCandidate codec{.spec = std::string(spec), .codec = codecs::make_codec(spec)};
    reducer::measure_codec(codec, on_gpu);
    return methods::CodecCost{.bytes = codec.bytes, .seconds = reducer::work_with_owners(codec, job.senders)};
  };
  job.int8 = cost_of("int8");
  job.int4 = cost_of("int4");
  job.sparse = cost_of(methods::planned_sparse_codec);
}

std::unique_ptr<Stepper> make_stepper(Run& run, methods::PlanningPolicy& policy) {
  return std::make_unique<PlanningStepper>(run, policy);
}

}  // namespace tutti::synchronizer
