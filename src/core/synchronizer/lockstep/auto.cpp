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
#include "synchronizer/lockstep/catch_up.hpp"
#include "synchronizer/lockstep/job_meter.hpp"
#include "synchronizer/lockstep/shortfall.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/saved_state.hpp"
#include "synchronizer/stepper.hpp"
#include "tutti/catalog.hpp"

namespace tutti::synchronizer {
namespace {

using methods::Plan;

/// A newcomer's link counts as this many times slower than it is, since it needs most of it to catch up.
constexpr double newcomer_reserve = 3;

/// Returns how many times larger this rank's second moments are than they would be if the last `local_steps`
/// had been steps of bsp. Only those steps have added the noise of a single replica; see shortfall.hpp.
double excess_of_second_moments(const Run& run, std::uint64_t local_steps) {
  Array<float> scratch(run.workspace());
  const std::optional<double> share = signal_share(run, scratch);
  if (!share) return 1;
  const auto weight_of = [beta2 = run.options.adam_betas->second](std::uint64_t steps) {
    return 1 - std::pow(beta2, static_cast<double>(steps));
  };
  const double local_weight = weight_of(std::min(local_steps, run.updates)) / weight_of(run.updates);
  return 1 + local_weight * (std::pow(shortfall(*share, run.world.size()), 2) - 1);
}

/// Gives all ranks the same optimizer state, close to the one that bsp would have reached. Collective.
void merge_optimizers(Run& run, std::uint64_t local_steps) {
  // The moments of a much younger optimizer, as on a newcomer, are still far too small.
  constexpr std::uint64_t mature = 1000;
  const std::uint64_t age = is_finite(run.optimizer) ? std::min(run.updates, mature) : 0;
  std::uint64_t oldest = age;
  run.world.allreduce(oldest, Op::max, {.name = "age of optimizers"});
  const bool is_included = 2 * age >= oldest;
  std::array<double, 3> sums{};
  if (is_included) sums = {1, static_cast<double>(run.updates), excess_of_second_moments(run, local_steps)};
  run.world.allreduce(sums, Op::sum, run.sum_of("steps of optimizers"));
  const auto [ranks, updates, excess] = sums;
  average_of_some(run.world, run.optimizer, std::array{run.optimizer.all()}, run.sum_of("optimizer state"),
                  is_included, static_cast<Rank>(ranks));
  run.updates = static_cast<std::uint64_t>(std::ceil(updates / ranks));
  Workspace& home = run.second_moments.home();
  const auto shrink = [&, divisor = excess / ranks](std::size_t, std::span<float> values) {
    home.divide(values, divisor);
  };
  run.second_moments.update(run.second_moments.all(), shrink, home);
}

/// Divides the outer momentum. It is a distance for each period, so a shorter period would multiply its
/// effect.
void slow_down(const methods::GlobalModel& global_model, double divisor) {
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

/// Runs the method `auto`: it chooses a *plan*, a setting of bsp or local, and passes all calls on to the
/// stepper of that.
///
/// 1. **The first plan** needs the time of a step. So the first gradient is computed before there is a
///    stepper, while a probe measures the link, and is handed to the stepper afterwards.
/// 2. Every few steps, a **review** gives all ranks the same description of the job; see JobMeter. So all
///    find the same cheapest plan, without a vote.
/// 3. **The plan changes** when two reviews in a row have found a clearly cheaper one. Only then do the ranks
///    meet. They merge what is in flight, and keep global model, outer momentum and residuals. For **a return
///    to bsp**, they average replicas and optimizers instead, on a link that is fast enough for that.
///
/// Rank 0 logs each plan in the journal. A replay takes them from there, and measures nothing.
///
/// **A newcomer** that downloads from a rank counts with its link already. So a slow one makes the run leave
/// bsp, which has no global model to download, and choose exchanges that are small enough for it to catch up.
/// It is held back until a review has done that.
class PlanningStepper final : public Stepper {
 public:
  PlanningStepper(Run& run, const methods::PlanningPolicy& policy)
      : run_(run), policy_(policy), meter_(run), last_seen_step_(run.step), local_since_(run.step) {
    first_payload_ = Array<float>(run.workspace());
    run.statistics.plan.clear();
    admit_newcomers_up_to(0);
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (!stepper_ && !run_.replay) meter_.start_probe();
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
    } else if (follows_exchange() && meter_.after_exchange(plan_, has_data)) {
      review(has_data);
    }
    if (run_.stopped) return {};  // a change of plan has read a stop request
    return stepper_->begin_step(until, has_data);
  }

  std::optional<Request> after_gradient(std::uint64_t until, bool is_computed) override {
    if (!stepper_) {
      choose_first_plan(true);
      stepper_->begin_step(until, true);
      stepper_->set_payload(std::exchange(first_payload_, Array<float>()));
    }
    const Seconds began = run_.clock.now();
    const std::optional<Request> request = stepper_->after_gradient(until, is_computed);
    if (!plan_.is_local) meter_.note_wait(began);
    return request;
  }

  void after_update(std::uint64_t until) override { stepper_->after_update(until); }

  std::span<float> payload() override { return stepper_ ? stepper_->payload() : first_payload_.span(); }

  void ready(std::size_t parameter) override {
    if (!stepper_) return;
    if (!plan_.is_local) meter_.note_ready();
    stepper_->ready(parameter);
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
    stepper_->save_portable(common, own);
  }

  // A state without a plan is that of another method, or of a run that had not begun.
  void restore(const State& state) override {
    if (!state.contains(plan_name)) return;
    local_since_ = std::min(run_.step, state.find_integer("local_since").value_or(run_.step));
    meter_.restore(state);
    create_stepper(state.text(plan_name));
    stepper_->restore(state);
  }

 private:
  void save_plan(State& common) const {
    common.set(plan_name, run_.statistics.plan);
    if (plan_.is_local) common.set_integer("local_since", local_since_);
  }

  /// True once after each step with an exchange. No rank skips that point, even without data.
  bool follows_exchange() {
    if (std::exchange(last_seen_step_, run_.step) == run_.step) return false;
    return !lockstep_->exchanges || lockstep_->exchanges({.step = run_.step - 1});
  }

  // ---- The decision

  void choose_first_plan(bool has_data) {
    if (!run_.replay) return change_plan(has_data, run_.replicas == Replicas::identical);
    if (!collectives::on_any_rank(run_.world, has_data)) return;
    const std::optional<std::string> plan = run_.replay->plan(run_.step);
    base::require(plan.has_value(), "the journal has no plan for step {}; it is incomplete", run_.step);
    adopt(*plan, has_data, "as recorded");
  }

  /// Returns the measured job, with the needs of the optimizer and of newcomers.
  methods::Job current_job() const {
    methods::Job job = meter_.job();
    if (run_.world.size() == 1) job.latency = job.seconds_per_byte = 0;
    const double newcomer = newcomer_reserve * meter_.newcomer_seconds_per_byte();
    job.seconds_per_byte = std::max(job.seconds_per_byte, newcomer);
    job.may_be_sparse = newcomer == 0;  // the record of a sparse sum can be much larger than its messages
    if (!plan_.is_local) return job;
    // Both bsp and a shorter period would void a download. A lone member keeps its plan for those who return.
    const bool expects_newcomer = meter_.has_newcomer() || (run_.elastic && run_.world.size() == 1);
    if (expects_newcomer) job.min_period = plan_.schedule.period;
    job.may_use_bsp = !expects_newcomer && policy_.may_return.value_or(!run_.optimizer.entries().empty());
    return job;
  }

  bool is_worth_a_change(const Plan& best, const methods::Job& job) const {
    // A margin in one direction prevents going back and forth. So bsp keeps no needless codec, and its bonus
    // does not grow by the margin.
    const bool needs_margin = plan_.is_local || (!best.is_local && best.codec > plan_.codec);
    const double uncertainty = 1 / static_cast<double>(meter_.timed_exchanges());
    return methods::cost_of(best, job, policy_) * ((needs_margin ? 1.1 : 1) + uncertainty) <
           methods::cost_of(plan_, job, policy_);
  }

  void review(bool has_data) {
    const methods::Job job = current_job();
    const Plan best = methods::plan_for(job, policy_);
    if (!is_worth_a_change(best, job)) {
      agreeing_reviews_ = 0;
      return admit_newcomers_up_to(job.seconds_per_byte);
    }
    if (std::exchange(prefers_local_, best.is_local) != best.is_local) agreeing_reviews_ = 0;
    const bool returns = plan_.is_local && !best.is_local;
    const bool newcomer_waits = meter_.newcomer_seconds_per_byte() > newcomer_limit_;
    if (++agreeing_reviews_ < (returns ? reviews_to_return_ : 2) && !newcomer_waits) return;
    agreeing_reviews_ = 0;
    if (returns) reviews_to_return_ *= 4;  // each return loses the outer momentum
    stepper_->await();
    change_plan(has_data, returns || !plan_.is_local);
  }

  void admit_newcomers_up_to(double planned_seconds_per_byte) {
    newcomer_limit_ = 2 * planned_seconds_per_byte / newcomer_reserve;
    if (run_.uploads() != nullptr) run_.uploads()->hold_back_slower_than(newcomer_limit_);
  }

  // ---- A change of plan

  void change_plan(bool has_data, bool may_use_bsp) {
    if (!meter_.meet(plan_, has_data)) return;
    methods::Job job = current_job();
    job.may_use_bsp = job.may_use_bsp && may_use_bsp;
    const methods::StepTimes& steps = job.steps;
    const std::string reason = fmt::format(
        "a step takes {:.3g}{} ms, and an allreduce of the model {:.3g} ms, with a latency of {:.3g} ms",
        1e3 * steps.fastest,
        steps.slowest > 1.25 * steps.fastest ? fmt::format(" to {:.3g}", 1e3 * steps.slowest) : "",
        1e3 * (job.latency + job.seconds_per_byte * sizeof(float) * job.parameters), 1e3 * job.latency);
    adopt(methods::text_of(methods::plan_for(job, policy_), job), has_data, reason);
    admit_newcomers_up_to(job.seconds_per_byte);
  }

  void adopt(const std::string& plan, bool has_data, std::string_view reason) {
    if (plan == run_.statistics.plan) return;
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
    create_stepper(plan);
    stepper_->restore(method);
    if (!plan_.is_local && !residuals.empty()) gradient_reducer()->restore_local(residuals);
    if (was_bsp && plan_.is_local && run_.elastic) {
      stepper_->save_portable(method, method);
      upload_first_global_model(run_, method);
    }
    run_.journal(plan_journal_line(run_.step, plan));
    // The plan is no warning, but whoever sees those should see it.
    if (run_.world.rank() == 0 && collectives::log_of(run_.world).is_enabled(base::Level::warning))
      base::Log(base::Level::info, "auto")(base::Level::info, "from step {} on, the method is {} ({})",
                                           run_.step, plan, reason);
  }

  /// Returns the state for the next plan. A failure leaves the old plan intact, since all that cannot be
  /// repeated comes after the last collective.
  State end_local_plan(const Plan& next, bool has_data) {
    stepper_->drain();
    State method;
    if (next.is_local) {
      const double ratio =
          static_cast<double>(plan_.schedule.period) / static_cast<double>(next.schedule.period);
      if (ratio > 1) slow_down(lockstep_->global_model, ratio);
      stepper_->save_portable(method, method);
      method.erase(fragments_prefix);  // the new plan cuts the model elsewhere
      return method;
    }
    stepper_->finish();
    make_replicas_equal(run_, has_data);
    merge_optimizers(run_, run_.step - local_since_);
    run_.replicas = Replicas::identical;
    run_.has_codec_state = false;
    run_.statistics.pace = 1;
    if (run_.elastic) {
      run_.elastic->last_merge = {};
      run_.elastic->last_sum.release();
    }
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
    lockstep_.emplace(policy_of(plan));
    run_.codec = split_setting(plan).second;
    if (run_.workspace().stream())
      compressed_allreduce::require_kernels(run_.codec);  // a journal may name any
    run_.has_codec_state = run_.has_codec_state || !run_.codec.empty();
    stepper_ = make_stepper(run_, *lockstep_);
    run_.statistics.plan = plan;
    plan_ = methods::plan_of(*lockstep_, run_.codec);
    meter_.begin_plan();
  }

  Run& run_;
  const methods::PlanningPolicy& policy_;
  JobMeter meter_;
  Array<float> first_payload_;
  Plan plan_;
  std::optional<methods::LockstepPolicy> lockstep_;  ///< of the plan
  std::unique_ptr<Stepper> stepper_;                 ///< null before the first plan
  std::uint64_t last_seen_step_;
  std::uint64_t local_since_;           ///< the step at which the run has left bsp
  std::uint64_t agreeing_reviews_ = 0;  ///< in a row, that want a change and agree on `prefers_local_`
  bool prefers_local_ = false;
  std::uint64_t reviews_to_return_ = 2;
  double newcomer_limit_ = 0;  ///< the plan suits newcomers that need up to this time for a byte
};

}  // namespace

std::unique_ptr<Stepper> make_stepper(Run& run, methods::PlanningPolicy& policy) {
  return std::make_unique<PlanningStepper>(run, policy);
}

}  // namespace tutti::synchronizer
