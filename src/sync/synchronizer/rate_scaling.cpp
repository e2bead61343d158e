#include "synchronizer/rate_scaling.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <string_view>

#include "methods/policies/policy.hpp"

namespace tutti::synchronizer {
namespace {

constexpr std::uint64_t steps_of_long_run = 500;
/// After about this many steps, the automatic outer momentum has reached its gain.
constexpr std::uint64_t steps_to_full_gain = 200;

/// Tells the user about the option, unless the run is long enough, or the factor too small, to matter.
void suggest_scaling(const Run& run, std::uint64_t steps, double factor, std::string_view how) {
  constexpr double tolerated = 1.2;
  if (steps >= steps_to_full_gain || factor <= tolerated) return;
  run.inform_user(
      "local", fmt::format("in a run of only {} steps, Adam's local steps can be {:.1f} times shorter than "
                           "DDP's; if your learning rate is cautious, as in fine-tuning, {}",
                           steps, factor, how));
}

}  // namespace

bool RateScaling::suits(const SyncOptions& options) {
  return options.adam_betas && options.steps < steps_of_long_run;
}

void RateScaling::advise_at_end(const Run& run) {
  if (run.options.steps > 0 || run.scale_rate == methods::ScaleRate::on ||
      run.statistics.plan.starts_with("bsp"))
    return;
  suggest_scaling(run, run.step, run.statistics.shortfall,
                  "pass steps= (SyncOptions::steps) together with the method's option scale-rate=on");
}

float RateScaling::next_factor(double replicas, double relative_batch) {
  constexpr double max_factor = 2;
  if (run_.step >= steps_of_long_run) return 1;
  // A replica with a large batch has less gradient noise, and needs a smaller factor. A replica with a small
  // batch gets no larger factor than the others, because it might diverge.
  const double noise_ratio = replicas / std::max(1.0, relative_batch);
  const double ramp = static_cast<double>(run_.step) / steps_to_full_gain;
  const double gain = 1 + methods::GlobalModel::automatic_gain(replicas) * ramp;
  const double factor = std::clamp(std::sqrt(noise_ratio) / gain, 1.0, max_factor);
  const bool has_length = run_.options.steps > 0;
  const bool is_requested = run_.scale_rate == methods::ScaleRate::on;
  if (has_length && !is_requested && excess_ == 0)
    suggest_scaling(run_, run_.options.steps, factor, "add the option scale-rate=on to the method");
  if (!has_length && is_requested && excess_ == 0 && factor > 1)
    run_.inform_user("local",
                     "scale-rate=on has no effect, because the length of the run is unknown; pass steps= "
                     "(SyncOptions::steps)");
  ++steps_;
  excess_ += factor - 1;
  update_statistics();
  return has_length && is_requested ? static_cast<float>(factor) : 1;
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
