#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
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
#include "methods/policies/replanner.hpp"
#include "synchronizer/hand_over.hpp"
#include "synchronizer/lockstep/job_meter.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/saved_state.hpp"
#include "synchronizer/stepper.hpp"
#include "tutti/catalog.hpp"

namespace tutti::synchronizer {
namespace {

using methods::Plan;
using methods::Replanner;
using methods::ReplicaScope;

/// Estimates how many times larger this rank's second moments are than they would be if its last
/// `local_steps` steps had been synchronous. In a local step, Adam sees the gradient of one replica, which is
/// noisier than the mean over all replicas; see RateScaling.
double excess_of_second_moments(const Run& run, std::uint64_t local_steps) {
  if (!run.options.adam_betas || run.updates == 0) return 1;
  const auto weight_of = [beta2 = run.options.adam_betas->second](std::uint64_t steps) {
    return 1 - std::pow(beta2, static_cast<double>(steps));
  };
  const double local_weight = weight_of(std::min(local_steps, run.updates)) / weight_of(run.updates);
  return 1 + local_weight * (run.replica_map.count() - 1);
}

/// Divides Adam's second moments by `divisor`, but not below the squares of the first moments. The divisor
/// assumes that gradients are dominated by noise. Without the lower bound, a parameter with a noise-free
/// gradient would get updates that are too large.
void shrink_second_moments(const Run& run, double divisor) {
  constexpr std::size_t chunk = std::size_t{1} << 24U;  // large, since a site gathers a tensor per chunk
  const auto [beta1, beta2] = *run.options.adam_betas;
  const auto steps = static_cast<double>(run.updates);
  const double bias = (1 - std::pow(beta2, steps)) / std::pow(1 - std::pow(beta1, steps), 2);
  std::vector<float> first_moments;
  for (std::size_t at = 0; at < run.second_moments.size(); at += chunk) {
    first_moments.resize(std::min(chunk, run.second_moments.size() - at));
    run.first_moments.read(at, first_moments);
    const auto shrink = [&](std::size_t first, std::span<float> values) {
      for (std::size_t i = 0; i < values.size(); ++i) {
        const auto m = static_cast<double>(first_moments[first - at + i]);
        const auto v = static_cast<double>(values[i]);
        values[i] = static_cast<float>(std::max(v / divisor, std::min(v, bias * m * m)));
      }
    };
    run.second_moments.update({at, at + first_moments.size()}, shrink);
  }
}

/// Gives all ranks the same optimizer state, close to the state that bsp would have reached. Collective.
///
/// A member may die after any chunk of the allreduce, and the other members then continue with a partly
/// averaged state. A first moment must never contain a gradient that the second moment lacks, because Adam
/// would divide it by almost 0. The second moments are therefore averaged first, and a rank that is excluded
/// from the mean clears its first moments beforehand.
void merge_optimizers(Run& run, std::uint64_t local_steps) {
  // Exclude optimizers that have taken far fewer steps, as on a newcomer. Their moments are still much too
  // small.
  constexpr std::uint64_t mature = 1000;
  const std::uint64_t own_age = is_finite(run.optimizer) ? std::min(run.updates, mature) : 0;
  const auto age = static_cast<std::uint64_t>(-run.max_over_shards(-static_cast<double>(own_age)));
  std::uint64_t oldest = age;
  run.world.allreduce(oldest, Op::max, {.name = "age of optimizers"});
  const bool is_included = 2 * age >= oldest;
  std::array<double, 4> sums{};
  if (is_included) sums = {1, static_cast<double>(run.updates), excess_of_second_moments(run, local_steps)};
  sums.back() = run.options.adam_betas ? 0 : 1;
  run.world.allreduce(sums, Op::sum, run.sum_of("steps of optimizers"));
  const auto [ranks, updates, excess, without_betas] = sums;
  if (!is_included) scale_momentum(run, 0);
  for (const Tensors* const moments : {&run.second_moments, &run.first_moments})
    average_of_some(run.world, *moments, std::array{moments->all()}, run.sum_of("optimizer state"),
                    is_included, static_cast<Rank>(ranks));
  run.updates = static_cast<std::uint64_t>(std::ceil(updates / ranks));
  if (without_betas == 0 && excess > ranks) shrink_second_moments(run, excess / ranks);
}

/// The outer momentum is a displacement per period. When the period shrinks, the momentum is applied more
/// often, so it must be divided by the ratio of the periods.
void divide_outer_momentum(const methods::GlobalModel& global_model, double divisor) {
  constexpr std::size_t chunk = std::size_t{1} << 20U;
  Workspace& where = global_model.workspace();
  const std::span<bfloat16> velocity = global_model.memory().automatic_velocity.span();
  Array<float> scratch(where);
  for (std::size_t at = 0; at < velocity.size(); at += chunk) {
    const std::span<float> part = scratch.resize(std::min(chunk, velocity.size() - at));
    where.convert({part.data()}, {velocity.data() + at, DType::bf16}, part.size());
    where.divide(part, divisor);
    where.convert({velocity.data() + at, DType::bf16}, {part.data()}, part.size());
  }
  where.wait();
}

/// Runs the method `auto`. This stepper chooses a *plan*, which is a configuration of bsp or of local SGD
/// together with a codec, and forwards all calls to the stepper of that plan. JobMeter takes the
/// measurements, methods::Replanner makes the decisions, and this class carries them out.
///
/// 1. **The first plan** depends on the step time. The first gradient is therefore computed before any plan
///    exists, while a probe measures the link. That gradient is then handed to the stepper of the plan.
/// 2. Every few steps, a **review** gives all ranks the same measurements. From these, the Replanner of each
///    rank makes the same decision. A probe first confirms any fall of the bandwidth that would change the
///    plan.
/// 3. The ranks block only when **the plan changes**. They merge the exchange in flight, and pass the global
///    model, the outer momentum and the residuals on to the new plan. For **a return to bsp**, they instead
///    average their replicas and optimizer states. That is affordable, because bsp is chosen only on a fast
///    link.
/// 4. A few steps after a return to bsp, the ranks **compare their replicas**. If the replicas differ, the
///    optimizer has state that tutti does not know about and has not averaged. bsp would never correct the
///    difference, so the run switches to local SGD permanently.
///
/// Rank 0 logs each plan in the journal. A replay reads the plans from the journal, and measures nothing.
///
/// The plan takes the link of **a newcomer** into account as soon as the newcomer starts to download. A slow
/// newcomer therefore makes the run leave bsp, which has no global model to download, and choose exchanges
/// that are small enough for the newcomer to catch up. The newcomer is held back until the plan suits its
/// link.
class PlanningStepper final : public Stepper {
 public:
  PlanningStepper(Run& run, const methods::PlanningPolicy& policy)
      : run_(run),
        policy_(policy),
        meter_(run),
        replanner_(policy, membership::burst_bytes),
        last_seen_step_(run.step),
        local_since_(run.step) {
    first_payload_ = Array<float>(run.workspace());
    run.statistics.plan.clear();
    hold_back_slow_newcomers();
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (delayed_) delayed_->has_data = has_data;
    if (!stepper_ && !run_.replay) meter_.start_probe();
    if (!stepper_ && has_data) {
      first_until_ = until;
      if (first_payload_.empty()) first_payload_.assign_zeros(Payload::size_for(run_));
      return Request{.wants_gradient = true,
                     .shares_gradient = true,
                     .blocks = true,
                     .batch = run_.step,
                     .step = run_.step};
    }
    if (!stepper_) {
      first_payload_.release();  // allocated for a request that the program has withdrawn
      choose_first_plan(false);
    }
    if (!stepper_) {
      run_.out_of_data = true;
      return {};
    }
    const bool has_exchanged = follows_exchange();
    if (has_exchanged && awaits_comparison_ && run_.drift.has_drifted().has_value())
      act_on_comparison(has_data);
    if (run_.replay) {
      if (const auto plan = run_.replay->plan(run_.step)) switch_to_plan(*plan, has_data, "as recorded");
    } else if (has_exchanged && stays_local_ && !plan_.is_local) {
      change_plan(has_data, false);
    } else if (has_exchanged && meter_.after_exchange(plan_, has_data)) {
      review(has_data);
    }
    if (run_.stopped) return {};  // a change of plan may have read a stop request
    return stepper_->begin_step(until, has_data);
  }

  std::optional<Request> after_gradient(std::uint64_t until, bool is_computed) override {
    if (!stepper_) begin_first_step(until);
    const Seconds began = run_.clock.now();
    const std::optional<Request> request = stepper_->after_gradient(until, is_computed);
    if (!plan_.is_local && !std::exchange(has_noted_wait_, false)) meter_.note_wait(began);
    return request;
  }

  void after_update(std::uint64_t until) override {
    stepper_->after_update(until);
    if (const std::optional<Switch> delayed = std::exchange(delayed_, std::nullopt)) {
      last_seen_step_ = run_.step;
      carry_out(*delayed);
      hold_back_slow_newcomers();
    }
  }

  std::span<float> payload() override { return stepper_ ? stepper_->payload() : first_payload_.span(); }

  bool borrow_gradient(std::size_t parameter, std::span<float> values) override {
    return stepper_ && stepper_->borrow_gradient(parameter, values);
  }

  void ready(std::size_t parameter) override {
    if (!stepper_) return;
    if (!plan_.is_local) meter_.note_ready();
    stepper_->ready(parameter);
  }

  void average_in_replica() override {
    if (!stepper_) begin_first_step(first_until_);
    if (plan_.is_local && run_.elastic) return;  // the first request has not known the plan
    const Seconds began = run_.clock.now();
    stepper_->average_in_replica();
    if (!plan_.is_local && !std::exchange(has_noted_wait_, true)) meter_.note_wait(began);
  }

  bool is_sending() const override { return stepper_ && stepper_->is_sending(); }

  AveragedModel write_averaged_parameters(const std::function<void()>& before_writing) override {
    return stepper_ ? stepper_->write_averaged_parameters(before_writing) : AveragedModel();
  }

  void finish() override {
    if (stepper_) stepper_->finish();
    meter_.await();
  }

  Reducer* gradient_reducer() override { return stepper_ ? stepper_->gradient_reducer() : nullptr; }

  void make_overdue_exchanges() override {
    if (stepper_) stepper_->make_overdue_exchanges();
  }

  void drain() override {
    if (stepper_) stepper_->drain();
    meter_.await();
  }

  void save(State& common, State& own) override {
    if (!stepper_) return;
    save_plan(common);
    stepper_->save(common, own);
  }

  void save_portable(State& common, State& own) override {
    if (!stepper_) return;
    save_plan(common);
    meter_.save(common);
    replanner_.save(common);
    if (has_reported_straggler_) common.set_integer("reported_straggler", 1);
    stepper_->save_portable(common, own);
  }

  // A state has no plan if another method saved it, or if it was saved before the first step.
  void restore(const State& state) override {
    if (!state.contains(plan_name)) return;
    local_since_ = std::min(run_.step, state.find_integer("local_since").value_or(run_.step));
    stays_local_ = state.contains("stays_local");
    has_reported_straggler_ = state.contains("reported_straggler");
    meter_.restore(state);
    create_stepper(fitted_to_job(state.text(plan_name)));
    replanner_.restore(state);
    if (state.contains("compares_replicas")) await_comparison();
    stepper_->restore(state);
  }

 private:
  struct Switch {
    std::string plan;
    bool has_data = true;
    std::string reason;
  };

  /// Hands the first gradient to the stepper of the first plan.
  void begin_first_step(std::uint64_t until) {
    choose_first_plan(true);
    stepper_->begin_step(until, true);
    stepper_->set_payload(std::exchange(first_payload_, Array<float>()));
  }

  void save_plan(State& common) const {
    common.set(plan_name, run_.statistics.plan);
    if (plan_.is_local) common.set_integer("local_since", local_since_);
    if (stays_local_) common.set_integer("stays_local", 1);
    if (awaits_comparison_) common.set_integer("compares_replicas", 1);
  }

  /// Adapts a saved plan to this job. The plan may come from a job with other nodes or sites, or from a
  /// program that allowed ranks to skip steps.
  std::string fitted_to_job(const std::string& saved) const {
    Plan plan = methods::plan_of(policy_of(saved), split_setting(saved).second);
    const bool replica_fits =
        meter_.job().with(plan.replica).count > 0 && plan.replica <= policy_.largest_replica;
    const bool pace_fits = !plan.is_paced || policy_.may_skip_steps.value_or(false);
    if (replica_fits && pace_fits) return saved;
    if (!replica_fits) plan.replica = ReplicaScope::rank;
    if (!pace_fits) plan.is_paced = false;
    return methods::text_of(plan, meter_.job());
  }

  /// Returns true once after each step with an exchange. Every rank reaches that point, even without data, so
  /// collectives can safely start there.
  bool follows_exchange() {
    if (std::exchange(last_seen_step_, run_.step) == run_.step) return false;
    return plan_policy_->exchanges_in(run_.step - 1);
  }

  // ---- After a return to bsp

  /// Asks the DriftCheck to compare the replicas. A change of codec or a new generation makes the replicas
  /// equal again, so the comparison must then start over.
  void await_comparison() {
    awaits_comparison_ = true;
    run_.drift.expect_drift();
  }

  /// The result of the comparison does not depend on timing, so a replay takes the same action.
  void act_on_comparison(bool has_data) {
    stays_local_ = run_.max_over_shards(*run_.drift.has_drifted() ? 1 : 0) > 0;
    awaits_comparison_ = false;
    if (!stays_local_) return;
    if (run_.world.rank() == 0)
      collectives::log_of(run_.world)(
          base::Level::warning,
          "step {}: the replicas differ after the return to bsp, so auto makes them equal and keeps to local "
          "steps. The optimizer probably has state that tutti does not know. In PyTorch, pass scaler= and "
          "scheduler=; in C++ and C, list all its tensors and use the step count of the request. Or write "
          "auto:back-to-bsp=off",
          run_.step);
    make_replicas_equal(run_, has_data);
  }

  // ---- Reviews

  void choose_first_plan(bool has_data) {
    if (!run_.replay) return change_plan(has_data, run_.replicas == Replicas::identical);
    if (!collectives::on_any_rank(run_.world, has_data)) return;
    const std::optional<std::string> plan = run_.replay->plan(run_.step);
    base::require(plan.has_value(), "the journal has no plan for step {}; it is incomplete", run_.step);
    switch_to_plan(*plan, has_data, "as recorded");
  }

  methods::Review last_review() const {
    return {.job = meter_.job(),
            .least_seconds_per_byte = meter_.least_seconds_per_byte(),
            .timed_exchanges = meter_.timed_exchanges(),
            .has_idle_rank = meter_.has_idle_rank(),
            .has_newcomer = meter_.has_newcomer(),
            .newcomer_seconds_per_byte = meter_.newcomer_seconds_per_byte(),
            .has_one_rank = run_.world.size() == 1,
            .is_elastic = run_.elastic.has_value(),
            .may_return = !stays_local_ && policy_.may_return.value_or(!run_.optimizer.entries().empty())};
  }

  /// Whether the best plan depends on a fall of the bandwidth that has not been confirmed.
  bool needs_probe() const {
    const std::optional<double> confirmed = meter_.confirmed_if_doubted();
    if (!confirmed) return false;
    const auto best_for = [&](double seconds_per_byte) {
      methods::Review review = last_review();
      review.job.seconds_per_byte = seconds_per_byte;
      const methods::Job job = replanner_.job_to_plan_for(plan_, review);
      return methods::text_of(methods::plan_for(job, policy_), job);
    };
    return best_for(*confirmed) != best_for(meter_.job().seconds_per_byte);
  }

  void review(bool has_data) {
    if (!meter_.knows_latency()) {
      if (!pause_and_measure(has_data)) return;
      if (plan_.is_local) meter_.measure_replicas(policy_.largest_replica);
    }
    if (meter_.confirmed_if_doubted() &&
        Replanner(replanner_).decide(plan_, last_review()).action == Replanner::Action::change_plan &&
        needs_probe()) {
      if (!pause_and_measure(has_data)) return;
      if (needs_probe()) meter_.confirm_bandwidth(plan_);
    }
    const Replanner before_review = replanner_;
    const auto [action, job, cheapest] = replanner_.decide(plan_, last_review());
    report_straggler(cheapest, job);
    if (action == Replanner::Action::change_plan)
      return change_plan_or_roll_back(has_data, !plan_.is_local || !cheapest.is_local, before_review);
    hold_back_slow_newcomers();
    if (action == Replanner::Action::keep_plan || !pause_and_measure(has_data)) return;
    switch_to_plan(methods::text_of(methods::with_less_compression(plan_), job), has_data,
                   "a trial, since backward hides the exchange");
    replanner_.note_trial();
  }

  /// Reports a straggler once, if several reviews in a row find that letting it skip steps would be faster.
  /// There is no report if the program has explicitly allowed or forbidden skipping.
  void report_straggler(const Plan& best, const methods::Job& job) {
    constexpr std::uint64_t reviews_to_report = 4;
    constexpr double least_speedup = 1.2;
    if (policy_.may_skip_steps.has_value() || has_reported_straggler_) return;
    methods::PlanningPolicy with_pace = policy_;
    with_pace.may_skip_steps = true;
    const methods::StepTimes& steps = job.with(ReplicaScope::rank).steps;
    double speedup = 1;
    if (steps.has_straggler())
      speedup = methods::cost_of(best, job, policy_) /
                methods::cost_of(methods::plan_for(job, with_pace), job, policy_);
    reviews_with_straggler_ = speedup > least_speedup ? reviews_with_straggler_ + 1 : 0;
    if (reviews_with_straggler_ < reviews_to_report) return;
    has_reported_straggler_ = true;
    run_.inform_user(
        "auto",
        fmt::format(
            "rank {} is a straggler: its steps take {:.1f} times as long as those of the fastest "
            "rank, and the other ranks wait for it. The method auto:pace=on would let it skip steps, "
            "and save about {:.0f} % of the training time. Use it only if all ranks have similar data, "
            "and the training loop has no collectives of its own between steps",
            meter_.slowest_rank(), steps.slowest / steps.fastest, 5 * std::floor(20 * (1 - 1 / speedup))));
  }

  void hold_back_slow_newcomers() const {
    if (run_.uploads() != nullptr) run_.uploads()->hold_back_slower_than(replanner_.newcomer_limit());
  }

  // ---- A change of plan

  /// Waits for all collectives in flight, and then measures the idle link. Returns false if no rank has data.
  bool pause_and_measure(bool has_data) {
    if (stepper_) stepper_->await();
    meter_.await();
    return meter_.measure_idle_link(plan_, has_data);
  }

  /// Makes newcomers restart their download. They follow the global model by replaying exchanges, which
  /// cannot reproduce a change that is made outside an exchange.
  void invalidate_uploads() const {
    if (run_.uploads() != nullptr) run_.uploads()->invalidate();
  }

  void change_plan(bool has_data, bool may_use_bsp) {
    if (!pause_and_measure(has_data)) return;
    if (needs_probe()) meter_.confirm_bandwidth(plan_);
    methods::Job job = replanner_.job_to_plan_for(plan_, last_review());
    job.may_use_bsp = job.may_use_bsp && may_use_bsp;
    // An allreduce within a node or site counts as free until it has been measured. Measure it only if local
    // SGD wins under that assumption, because the measurement creates communicators, which cost GPU memory.
    if (methods::plan_for(job, policy_).is_local) meter_.measure_replicas(policy_.largest_replica);
    job.replicas = replanner_.job_to_plan_for(plan_, last_review()).replicas;
    meter_.note_planned_link(replanner_.note_planned_link(plan_, last_review()));
    const methods::StepTimes& steps = job.with(ReplicaScope::rank).steps;
    const double latency = job.latency + job.stall;
    const std::string reason = fmt::format(
        "a step takes {:.3g}{} ms, and an allreduce of the model {:.3g} ms, with a latency of {:.3g} ms",
        1e3 * steps.fastest, steps.has_straggler() ? fmt::format(" to {:.3g}", 1e3 * steps.slowest) : "",
        1e3 * (latency + job.seconds_per_byte * sizeof(float) * job.parameters), 1e3 * latency);
    switch_to_plan(methods::text_of(methods::plan_for(job, policy_), job), has_data, reason);
    hold_back_slow_newcomers();
  }

  /// If the death of a member interrupts the change, the next generation continues with the old plan. That
  /// generation must not inherit the back-off for a change that has not happened.
  void change_plan_or_roll_back(bool has_data, bool may_use_bsp, const Replanner& before_review) {
    const std::string old_plan = run_.statistics.plan;
    try {
      change_plan(has_data, may_use_bsp);
    } catch (...) {
      if (run_.statistics.plan == old_plan) replanner_ = before_review;
      throw;
    }
  }

  void switch_to_plan(const std::string& plan, bool has_data, std::string_view reason) {
    if (plan == run_.statistics.plan || delayed_) return;
    const Switch next{plan, has_data, std::string(reason)};
    if (begin_flushing_step(plan))
      delayed_ = next;
    else
      carry_out(next);
    run_.journal(
        plan_journal_line(run_.step, plan, Setting::from_text(plan).resolved(run_.world.size()).text()));
  }

  /// Returns false if no flushing step must precede the plan; see hand_over.hpp.
  bool begin_flushing_step(const std::string& plan) {
    if (!stepper_ || plan_.is_local || !methods::plan_of(policy_of(plan), "").is_local) return false;
    const State residuals = run_.has_codec_state ? gradient_reducer()->save_local() : State();
    if (!has_residuals_on_any_rank(run_, residuals)) return false;
    stepper_.reset();
    stepper_ = make_flushing_stepper(run_, *plan_policy_, residuals, 1);
    return true;
  }

  void carry_out(const Switch& next) {
    const auto& [plan, has_data, reason] = next;
    State method;
    State residuals;
    const bool was_bsp = stepper_ && !plan_.is_local;
    if (was_bsp) {
      if (run_.has_codec_state) residuals = gradient_reducer()->save_local();
      make_replicas_equal(run_, has_data);
      local_since_ = run_.step;
    } else if (stepper_) {
      method = end_local_plan(methods::plan_of(policy_of(plan), ""), has_data);
    }
    const bool needs_comparison = plan_.is_local || awaits_comparison_;
    create_stepper(plan);
    awaits_comparison_ = false;
    if (needs_comparison && !plan_.is_local) await_comparison();
    stepper_->restore(method);
    if (!plan_.is_local && !residuals.empty()) gradient_reducer()->restore_local(residuals);
    if (was_bsp && plan_.is_local) invalidate_uploads();
    run_.inform_user("auto", fmt::format("from step {} on, the method is {} ({})", run_.step, plan, reason));
  }

  /// Ends a plan of local SGD, and returns the state for the next plan. A failure may leave the replicas and
  /// optimizers partly averaged, and the old plan can continue from such a state. Dividing the outer momentum
  /// or the second moments must not happen twice, so those divisions come after the last collective.
  State end_local_plan(const Plan& next, bool has_data) {
    stepper_->drain();
    State method;
    if (next.is_local) {
      const double ratio =
          static_cast<double>(plan_.schedule.period) / static_cast<double>(next.schedule.period);
      if (ratio > 1) {
        invalidate_uploads();
        divide_outer_momentum(plan_policy_->global_model, ratio);
      }
      stepper_->save_portable(method, method);
      method.erase(fragments_prefix);  // the new plan may have other fragments
      return method;
    }
    invalidate_uploads();
    stepper_->finish();
    make_replicas_equal(run_, has_data);
    merge_optimizers(run_, run_.step - local_since_);
    run_.replicas = Replicas::identical;
    run_.has_codec_state = false;
    run_.statistics.pace = 1;
    if (run_.elastic) run_.elastic->release_last_merge();
    return method;
  }

  methods::LockstepPolicy policy_of(const std::string& plan) const {
    std::vector phases = methods::make_phases(split_setting(plan).first, run_.world.rank(), run_.world.size(),
                                              run_.options.steps, run_.options.reducer.seed, "the plan");
    base::require(phases.size() == 1 && methods::has<methods::LockstepPolicy>(phases.front()),
                  "'{}' is not a plan of the method auto; the saved state or the journal is damaged", plan);
    return std::get<methods::LockstepPolicy>(std::move(phases.front().policy));
  }

  void create_stepper(const std::string& plan) {
    stepper_.reset();
    plan_policy_.emplace(policy_of(plan));
    run_.codec = split_setting(plan).second;
    if (run_.workspace().stream())
      compressed_allreduce::require_kernels(run_.codec);  // a replayed journal may name any codec
    run_.has_codec_state = run_.has_codec_state || !run_.codec.empty();
    stepper_ = make_stepper(run_, *plan_policy_);
    run_.statistics.plan = plan;
    plan_ = methods::plan_of(*plan_policy_, run_.codec);
    meter_.begin_plan();
    replanner_.begin_plan();
  }

  Run& run_;
  const methods::PlanningPolicy& policy_;
  JobMeter meter_;
  Replanner replanner_;
  Array<float> first_payload_;
  std::uint64_t first_until_ = 0;
  bool has_noted_wait_ = false;  ///< whether a pass of the current step has been measured
  Plan plan_;
  std::optional<methods::LockstepPolicy> plan_policy_;  ///< the policy of the current plan
  std::unique_ptr<Stepper> stepper_;                    ///< null before the first plan
  std::optional<Switch> delayed_;  ///< follows the current step, which is a flushing step
  std::uint64_t last_seen_step_;
  std::uint64_t local_since_;                 ///< the step at which the run last left bsp
  std::uint64_t reviews_with_straggler_ = 0;  ///< in a row; see report_straggler()
  bool has_reported_straggler_ = false;
  bool awaits_comparison_ = false;  ///< from a return to bsp until the DriftCheck has compared the replicas
  bool stays_local_ = false;        ///< whether the replicas have ever differed after a return to bsp
};

}  // namespace

std::unique_ptr<Stepper> make_stepper(Run& run, methods::PlanningPolicy& policy) {
  return std::make_unique<PlanningStepper>(run, policy);
}

}  // namespace tutti::synchronizer
