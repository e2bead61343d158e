#include "synchronizer/lockstep/rate_scaling.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "methods/policies/policy.hpp"

namespace tutti::synchronizer {

float RateScaling::next_factor(double replicas, double relative_batch) {
  constexpr double max_factor = 2;
  if (run_.step >= methods::GlobalModel::ramp_steps) return 1;
  // A replica with a large batch has less gradient noise, and needs a smaller factor. A replica with a small
  // batch gets no larger factor than the others, because it might diverge.
  const double noise_ratio = replicas / std::max(1.0, relative_batch);
  const double gain = methods::GlobalModel::automatic_gain({.replicas = replicas, .step = run_.step});
  const double factor = std::clamp(std::sqrt(noise_ratio) / gain, 1.0, max_factor);
  const bool is_applied = run_.options.steps > 0;
  if (is_applied && factor > 1 && excess_ == 0) {
    run_.inform_user(
        "local",
        fmt::format("this run has only {} steps, so Adam's learning rate is scaled up to make up for "
                    "the shorter local steps; the method's option scale-rate=off prevents that",
                    run_.options.steps));
  }
  ++steps_;
  excess_ += factor - 1;
  update_statistics();
  return is_applied ? static_cast<float>(factor) : 1;
}

// The step count is saved as a real number, because an elastic run makes saved integers equal on all members.
void RateScaling::save(State& own) const {
  own.set_real("rate_scaling/steps", steps_);
  own.set_real("rate_scaling/excess", excess_);
}

void RateScaling::restore(const State& state) {
  steps_ = state.find_real("rate_scaling/steps").value_or(0);
  excess_ = state.find_real("rate_scaling/excess").value_or(0);
  update_statistics();
}

void RateScaling::update_statistics() {
  run_.statistics.shortfall = steps_ > 0 ? 1 + excess_ / steps_ : 1;
}

}  // namespace tutti::synchronizer
