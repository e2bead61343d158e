#include <memory>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include "reducer/buckets.hpp"
#include "synchronizer/lockstep/gradient_sum.hpp"
#include "synchronizer/lockstep/lockstep.hpp"
#include "synchronizer/payload.hpp"

namespace tutti::synchronizer {
namespace {

/// Runs methods that exchange gradients, such as bsp (synchronous SGD). In each step with an exchange, the
/// stepper allreduces the gradients of all ranks.
///
/// The Payload carries the Control, so these steps usually need no announcement. begin_exchange() has the
/// exceptions.
///
/// **Passes.** If Run::averages_in_passes(), a step has one allreduce for each call of average_in_replica(),
/// as a step of ReplicaGradient has. The step stays open meanwhile, so workers join only between the steps of
/// the program. Each pass has an announcement, in which `has_data` says whether the rank contributes to it.
/// The first announcement without a contributor ends the step, and its `vote` counts the ranks that want to
/// apply the last mean.
///
/// An exchange that fails leaves the residuals half updated, so they are lost. In an elastic run, a codec
/// with residuals therefore gets no gradient until the announcement has shown that all workers are still
/// there.
///
/// If some ranks have no data, the sum must be divided by the fraction of the batch that the others have.
/// That would also amplify the residuals of earlier steps. A codec with residuals therefore waits for the
/// announcement in this case too, and gets gradients that are already divided.
class GradientStepper final : public LockstepStepper {
 public:
  GradientStepper(Run& run, methods::LockstepPolicy& policy, std::string_view codec)
      : LockstepStepper(run, policy),
        sum_(run, run.world, make_gradient_reducer(run, run.world, codec, run.algorithm())),
        awaits_announcement_((may_run_out_ || (run.elastic && !run.workspace().stream())) &&
                             reducer::keeps_residuals(run.codec)) {
    run.drift.begin(run.step);
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (run_.averages_in_passes()) return begin_step_of_passes(has_data);
    if (!open_step(until, has_data)) return {};
    if (run_.replicas == Replicas::identical) run_.drift.before_step(replicas());
    if (has_data) return gradient_request(policy_.vote || has_exchange_);
    if (!has_exchange_) {
      after_update(until);
      return {};
    }
    Payload(run_, payload()).clear();
    return reduce();
  }

  // After a failure, an elastic run needs the program's gradient as it was.
  bool borrow_gradient(std::size_t parameter, std::span<float> values) override {
    if (run_.elastic || policy_.vote || !has_exchange_) return false;
    sum_.borrow(parameter, values);
    return true;
  }

  void ready(std::size_t parameter) override {
    if (policy_.vote || !has_exchange_) return;
    begin_exchange();
    held_back_.push_back(parameter);
    if (!awaits_announcement_ || has_latest_announcement()) send_held_back();
  }

  void average_in_replica() override { make_pass(); }

  bool is_sending() const override { return sum_.is_sending() || !held_back_.empty(); }

  std::optional<Request> after_gradient(std::uint64_t until, bool /*is_computed*/) override {
    if (run_.averages_in_passes()) {
      if (!has_mean_ || is_sending()) make_pass();
      return close_passes(true);
    }
    vote();
    return has_exchange_ ? reduce() : local_update(run_.step + 1 == until);
  }

  void after_update(std::uint64_t until) override {
    const bool is_last = run_.step + 1 == until;
    if (!has_exchange_) {
      mark_replicas_different();
      // At `until`, the ranks must agree on stop requests, and this step had no exchange to carry them.
      if ((is_last || buffers_.is_first_step(run_.step)) && !is_announced_) announce();
    }
    run_.batch = ++run_.step;
    // Buffers are overwritten only now, because the program may read its own values until the optimizer step.
    if (buffers_.is_first_step(run_.step - 1)) {
      buffers_.equalize(true);
    } else if (has_exchange_) {
      buffers_.start(0, true);
      merge_buffers(run_.step);
    }
    if (std::exchange(payload_asks_to_stop_, false)) run_.stopped = true;
    close_step(is_last);
  }

  std::span<float> payload() override { return sum_.reducer().buffer(); }

  void restore(const State& state) override {
    LockstepStepper::restore(state);
    // A step that was cancelled by a failure may have changed the buffers differently on each rank.
    if (run_.elastic) buffers_.equalize_unchanged(true);
  }

  Reducer* gradient_reducer() override { return &sum_.reducer(); }

 private:
  DriftCheck::Group replicas() const { return {run_.world, run_.parameters, run_.step}; }

  float weight() const override {
    if (!has_data_) return 0;
    return sum_.has_batch_means() ? run_.relative_batch() : run_.batch_fraction();
  }

  void begin_exchange() {
    run_.exchanges.add_due(run_.step + 1);
    // A separate announcement is needed if ranks without data wait for one, if the payload is on a GPU, where
    // the host cannot write the Control, or if BufferExchange needs its flag. Residuals may need it too.
    if (is_announced_) return;
    if (run_.averages_in_passes())
      announce(false, /*checks_buffers=*/false);  // the announcement that ends the step does so
    else if (may_run_out_ || run_.options.reducer.stream || buffers_.is_enabled() || awaits_announcement_)
      announce();
  }

  /// Returns the part of the whole batch that has contributed to a sum.
  float fraction_of(const Control& all) const {
    const auto ranks = static_cast<float>(run_.world.size());
    if (sum_.has_batch_means()) return all.weight / ranks;
    return is_announced_ && all.has_data < ranks ? all.weight : 1;
  }

  void send_held_back() {
    if (awaits_announcement_) sum_.divide_before_sending(fraction_of(latest_announcement()));
    for (const std::size_t parameter : held_back_) sum_.send(parameter, own_control());
    held_back_.clear();
  }

  Request reduce() {
    average();
    return update_request();
  }

  void average() {
    begin_exchange();
    send_held_back();
    sum_.finish(own_control());
    // Further passes begin with the mean, so their gradients may be equal although the data differ.
    if (const std::optional<double> norm = sum_.take_norm(); norm && !has_mean_)
      run_.elastic->same_data.compare(run_.world,
                                      run_.world.allgather_value(*norm, {.name = "norms of gradients"}));
    const Payload sum(run_, payload());
    const Control all = is_announced_ ? latest_announcement() : sum.control();
    if (const float fraction = fraction_of(all); fraction != 1 && !awaits_announcement_)
      sum_.scale_for_fraction(fraction);
    payload_asks_to_stop_ = !is_announced_ && all.stop > 0;
  }

  Request update_request() {
    if (run_.elastic) run_.elastic->same_data.count_step();
    if (run_.replicas == Replicas::identical) run_.drift.after_sum(replicas(), has_data_);
    run_.count_exchange({}, {});
    return {.shares_gradient = true,
            .blocks = buffers_.is_enabled(),
            .step = run_.step,
            .update = ++run_.updates};
  }

  // ---- Passes

  std::optional<Request> begin_step_of_passes(bool has_data) {
    has_data_ = has_data;
    has_exchange_ = true;
    is_announced_ = false;
    if (run_.replicas == Replicas::identical && !has_mean_) run_.drift.before_step(replicas());
    return has_data ? gradient_request(true) : close_passes(false);
  }

  void make_pass() {
    average();
    has_mean_ = true;
    is_announced_ = false;
  }

  /// Takes part in the passes that other ranks still make. Returns nothing if no rank takes the step.
  std::optional<Request> close_passes(bool has_data) {
    has_data_ = false;
    while (announce(has_data).wait().has_data > 0) {
      if (!has_data) require_uneven_data();
      Payload(run_, payload()).clear();
      make_pass();
    }
    has_data_ = has_data;
    has_mean_ = false;
    if (latest_announcement().vote > 0) return update_request();
    reach_sync_point();
    return {};
  }

  GradientSum sum_;
  const bool awaits_announcement_;
  std::vector<std::size_t> held_back_;  ///< parameters that are ready, but not yet sent
  bool has_mean_ = false;               ///< whether the current step has had a pass
  bool payload_asks_to_stop_ = false;   ///< in the current step
};

}  // namespace

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy,
                                               std::string_view codec) {
  return std::make_unique<GradientStepper>(run, policy, codec);
}

}  // namespace tutti::synchronizer
