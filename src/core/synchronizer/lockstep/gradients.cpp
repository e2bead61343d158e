#include <bit>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/internal.hpp"
#include "synchronizer/lockstep/lockstep.hpp"
#include "synchronizer/payload.hpp"

namespace tutti::synchronizer {
namespace {

/// Adds up the gradients of all ranks in the steps that have an exchange.
///
/// If ranks cannot run out of data, these steps need no announcement, since the Payload has the Control.
class GradientStepper final : public LockstepStepper {
 public:
  GradientStepper(Run& run, methods::LockstepPolicy& policy)
      : LockstepStepper(run, policy),
        reducer_(make_gradient_reducer(run, run.world)),
        is_ready_(run.parameters.entries().size()),
        finite_(run.workspace()) {}

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (!open_step(until, has_data)) return {};
    if (has_data) return gradient_request(policy_.vote || has_exchange_);
    if (!has_exchange_) {
      after_update(until);
      return {};
    }
    Payload(run_, payload()).clear();
    return reduce();
  }

  void ready(std::size_t parameter) override {
    if (!policy_.vote && has_exchange_) send(parameter);
  }

  bool is_sending() const override { return passes_ > 0; }

  std::optional<Request> after_gradient(std::uint64_t until, bool /*is_computed*/) override {
    vote();
    return has_exchange_ ? reduce() : local_update(run_.step + 1 == until);
  }

  void after_update(std::uint64_t until) override {
    const bool is_last = run_.step + 1 == until;
    if (!has_exchange_) {
      mark_replicas_different();
      // At `until`, ranks must agree on stop requests, and no gradient has carried them.
      if ((is_last || buffers_.is_first_step(run_.step)) && !is_announced_) announce();
    }
    run_.batch = ++run_.step;
    // Until its optimizer step, a program may still use what it has counted in a buffer.
    if (buffers_.is_first_step(run_.step - 1)) {
      buffers_.equalize(true);
    } else if (has_exchange_) {
      buffers_.start(0, true);
      merge_buffers(run_.step);
    }
    if (std::exchange(payload_asks_to_stop_, false)) run_.stopped = true;
    close_step(is_last);
  }

  std::span<float> payload() override { return reducer_->buffer(); }

  void restore(const State& state) override {
    LockstepStepper::restore(state);
    // The ranks may have changed their buffers in a step that a failure has cancelled.
    if (run_.elastic) buffers_.equalize_unchanged(true);
  }

  Reducer* gradient_reducer() override { return reducer_.get(); }

 private:
  /// Whether a gradient is the mean over its rank's batch, and so must be weighted by the size of that.
  bool has_batch_means() const {
    return run_.options.reducer.op == Op::average && run_.options.reducer.shards == 0;
  }

  float weight() const override {
    if (!has_data_) return 0;
    return has_batch_means() ? run_.relative_batch() : run_.batch_fraction();
  }

  void send(std::size_t parameter) {
    base::require(!is_ready_[parameter], "the gradient of '{}' is ready for the second time in this step",
                  run_.parameters.entries()[parameter].tensor.name);
    if (ready_count_ == 0) {
      run_.exchanges.add_due(run_.step + 1);
      // The host cannot write the Control into a payload on a GPU, so it is announced instead.
      if (!is_announced_ && (may_run_out_ || run_.options.reducer.stream || buffers_.is_enabled()))
        announce();
      Payload(run_, payload()).seal(own_control());
      collectives::monitor_of(run_.world)->expect(payload().size_bytes(), "gradients");
      reducer_->ready(run_.parameters.entries().size());  // the extra parameter with totals and Control
      ++passes_;
    }
    const Tensors::Entry& entry = run_.parameters.entries()[parameter];
    const std::span<float> gradient = payload().subspan(entry.first, entry.tensor.count);
    if (has_batch_means() && has_data_ && weight() != 1) run_.workspace().scale(gradient, weight());
    finite_.add(gradient, static_cast<std::uint32_t>(parameter));
    is_ready_[parameter] = true;
    if (++ready_count_ == is_ready_.size()) {
      is_ready_.assign(is_ready_.size(), false);
      ready_count_ = 0;
    }
    reducer_->ready(parameter);
  }

  /// The sum does not tell where a NaN came from, and one step later all ranks have it. So each rank checks
  /// its own gradient. With loss scaling, overflows are routine, and warnings become rarer with each one.
  void report_if_not_finite() {
    const std::optional<std::uint32_t> parameter = finite_.take();
    if (!parameter || !std::has_single_bit(++bad_steps_) || !is_finite(run_.parameters)) return;
    collectives::log_of(run_.world)(
        base::Level::warning,
        "step {}: the gradient of '{}' is not finite on this rank, although the parameters are; all ranks "
        "receive it. Unless loss scaling skips this step, check the data and the hardware of this rank",
        run_.step + 1, run_.parameters.entries()[*parameter].tensor.name);
  }

  Request reduce() {
    // Calling ready() is optional, so send whatever is still missing.
    for (std::size_t i = run_.parameters.entries().size(); i-- > 0;) {
      const bool is_complete = passes_ > 0 && ready_count_ == 0;
      if (!is_complete && !is_ready_[i]) send(i);
    }
    passes_ = 0;
    if (run_.options.reducer.stream) {
      // finish() does not wait for the GPU. If a rank died now, the program would apply wrong sums to its
      // model.
      reducer_->start_all();
      run_.world.wait_all();  // all checks precede the last bucket, so they are complete too
    }
    report_if_not_finite();
    reducer_->finish();
    collectives::monitor_of(run_.world)->expect(0);
    const Payload sum(run_, payload());
    const Control all = is_announced_ ? latest_announcement() : sum.control();
    const auto ranks = static_cast<float>(run_.world.size());
    if (has_batch_means()) {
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

  std::unique_ptr<Reducer> reducer_;
  /// Which gradients of the current backward pass are ready. With shards, a step has several passes.
  std::vector<bool> is_ready_;
  std::size_t ready_count_ = 0;
  workspace::FiniteCheck finite_;  ///< of this rank's gradients
  std::uint64_t bad_steps_ = 0;

  // The current step.
  std::size_t passes_ = 0;  ///< backward passes that have begun to send gradients
  bool payload_asks_to_stop_ = false;
};

}  // namespace

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy) {
  return std::make_unique<GradientStepper>(run, policy);
}

}  // namespace tutti::synchronizer
