#include "synchronizer/lockstep/rate_scaling.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "methods/policies/policy.hpp"
#include "synchronizer/lockstep/shortfall.hpp"

namespace tutti::synchronizer {
namespace {

bool has_momentum_risen(const Run& run) {
  return run.step >= methods::GlobalModel::ramp_steps;
}

}  // namespace

RateScaling::RateScaling(Run& run)
    : run_(run),
      sample_(run.workspace()),
      on_host_(std::static_pointer_cast<float>(
          run.workspace().allocate_for_host(max_sampled_moments * sizeof(float)))) {}

float RateScaling::next_factor(double replicas, double relative_batch) {
  if (has_momentum_risen(run_)) return 1;
  double factor = 1;
  // The estimate does not describe a new optimizer, as on a newcomer or after a divergence.
  if (run_.updates == 1) signal_share_.reset();
  if (signal_share_ && replicas > 1) {
    // A large batch has less noise. A small one gets no more than the others, or its replica might diverge.
    const double noise_ratio = replicas / std::max(1.0, relative_batch);
    const double gain = methods::GlobalModel::automatic_gain({.replicas = replicas, .step = run_.step});
    factor = std::max(1.0, shortfall(*signal_share_, noise_ratio) / gain);
  }
  if (is_applied() && factor > 1 && excess_ == 0) {
    run_.inform_user(
        "local", fmt::format("this run has only {} steps, so Adam's learning rate is scaled up to give local "
                             "steps the length of DDP's; the method's option scale-rate=off prevents that",
                             run_.options.steps));
  }
  ++steps_;
  excess_ += factor - 1;
  update_statistics();
  return is_applied() ? static_cast<float>(factor) : 1;
}

void RateScaling::before_exchange(std::uint64_t previous) {
  constexpr std::uint64_t interval = 8;  // steps; about the memory of the first moment
  const bool is_due = !signal_share_ || run_.step < interval || run_.step / interval != previous / interval;
  if (!is_due || has_momentum_risen(run_)) return;
  const std::span<const float> sample = sample_moments(run_, sample_);
  sampled_ = sample.size();
  if (sampled_ > 0) sample_.workspace().copy({on_host_.get(), sampled_}, sample);
}

void RateScaling::after_exchange() {
  const std::span<const float> sample(on_host_.get(), std::exchange(sampled_, 0));
  if (const std::optional<double> share = signal_share_in(sample, run_)) signal_share_ = share;
}

void RateScaling::after_step_without_exchange() {
  constexpr std::uint64_t first_sampled_update = 4;
  if (is_applied() && !signal_share_ && run_.updates == first_sampled_update)
    signal_share_ = signal_share(run_, sample_);
}

// The count is a real number too, since an elastic run makes the integers of all members equal.
void RateScaling::save(State& own) const {
  if (signal_share_) own.set_real("rate_scaling/signal_share", *signal_share_);
  own.set_real("rate_scaling/steps", steps_);
  own.set_real("rate_scaling/excess", excess_);
}

void RateScaling::restore(const State& state) {
  signal_share_ = state.find_real("rate_scaling/signal_share");
  steps_ = state.find_real("rate_scaling/steps").value_or(0);
  excess_ = state.find_real("rate_scaling/excess").value_or(0);
  update_statistics();
}

void RateScaling::update_statistics() {
  run_.statistics.shortfall = steps_ > 0 ? 1 + excess_ / steps_ : 1;
}

}  // namespace tutti::synchronizer
