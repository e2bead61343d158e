#include <memory>
#include <optional>
#include <utility>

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
class GradientStepper final : public LockstepStepper {
 public:
  GradientStepper(Run& run, methods::LockstepPolicy& policy)
      : LockstepStepper(run, policy),
        sum_(run, run.world, make_gradient_reducer(run, run.world, run.codec, run.algorithm())) {
    run.drift.begin(run.step);
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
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

  void ready(std::size_t parameter) override {
    if (policy_.vote || !has_exchange_) return;
    begin_exchange();
    sum_.send(parameter, own_control());
  }

  bool is_sending() const override { return sum_.is_sending(); }

  std::optional<Request> after_gradient(std::uint64_t until, bool /*is_computed*/) override {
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
    // the host cannot write the Control, or if BufferExchange needs its flag.
    if (!is_announced_ && (may_run_out_ || run_.options.reducer.stream || buffers_.is_enabled())) announce();
  }

  Request reduce() {
    begin_exchange();
    sum_.finish(own_control());
    if (const std::optional<double> norm = sum_.take_norm())
      run_.elastic->same_data.compare(run_.world,
                                      run_.world.allgather_value(*norm, {.name = "norms of gradients"}));
    if (run_.elastic) run_.elastic->same_data.count_step();
    if (run_.replicas == Replicas::identical) run_.drift.after_sum(replicas(), has_data_);
    const Payload sum(run_, payload());
    const Control all = is_announced_ ? latest_announcement() : sum.control();
    const auto ranks = static_cast<float>(run_.world.size());
    if (sum_.has_batch_means()) {
      if (all.weight != ranks) sum.scale_for_fraction(all.weight / ranks);
    } else if (is_announced_ && all.has_data < ranks) {
      sum.scale_for_fraction(all.weight);
    }
    payload_asks_to_stop_ = !is_announced_ && all.stop > 0;
    run_.count_exchange({}, {});
    return {.shares_gradient = true,
            .blocks = buffers_.is_enabled(),
            .step = run_.step,
            .update = ++run_.updates};
  }

  GradientSum sum_;
  bool payload_asks_to_stop_ = false;  ///< in the current step
};

}  // namespace

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy) {
  return std::make_unique<GradientStepper>(run, policy);
}

}  // namespace tutti::synchronizer
