#include "unit/sync/synchronizer/random/trial.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <numbers>

#include "support/catch.hpp"
#include "support/methods.hpp"
#include "support/seeds.hpp"

namespace tutti::random_runs {
namespace {

/// From -1 to 1.
double noise(std::uint64_t key) {
  return static_cast<double>(base::mix(key + 1) % 2048) / 1024 - 1;
}

}  // namespace

Trial::Trial(Dice& dice, bool elastic)
    : is_elastic(elastic),
      steps(90 + dice.below(30)),
      task(dice.any_of({Task::constant, Task::constant, Task::sgd, Task::sgd, Task::adam})),
      rates(dice.any_of({Rates::flat, Rates::flat, Rates::warmup, Rates::restarts})) {
  choose_method(dice);
  if (methods::why_no_codec(phases_of(method)).empty() && dice.below(5) < 2)
    codec = dice.any_of({"int4", "int4", "int8", "bf16", "fp16", "fp8", "ternary", "onebit:warmup=3", "qsgd",
                         "powersgd", "topk:density=0.25", "randomk:density=0.5",
                         "dgc:density=0.25:momentum=0", "blocktopk:values=2bit:density=0.15",
                         "blocktopk:values=2bit:density=0.15:sum=everywhere"});
  tells_steps = dice.one_in(2) || has("switch");
  // With Op::sum, the members of an elastic run have equal parts of the batch, which the replay does not
  // know.
  sums = dice.one_in(4) && (!is_elastic || (task != Task::sgd && rates == Rates::flat && !has("pace")));
  has_unequal_batches = dice.one_in(3) && !sums;
  is_bf16 = dice.one_in(5) && task != Task::constant;
  is_on_gpu = dice.one_in(8);
  is_large = is_elastic && !is_on_gpu && dice.one_in(codec.empty() ? 2 : 4);
  if (!is_elastic && has("local") && task != Task::constant && dice.one_in(4)) bad_step = 31 + dice.below(20);
}

void Trial::choose_method(Dice& dice) {
  if (dice.one_in(4)) {
    method =
        dice.any_of({"bsp", "bsp", "bsp", "bsp:payload=parameters", "auto", "auto:overhead=0.001:pace=on"});
    period = has("bsp") ? 1 : 0;
    warmup = method == "bsp" ? steps : 0;
    return;
  }
  if (!is_elastic && dice.one_in(5)) {
    method = dice.any_of({"easgd", "easgd:optimizer-state=average", "selsync", "selsync:payload=gradient",
                          "gossip", "gossip:wait=on", "gossip:wait=on:graph=ring:period=3", "backup",
                          "backup:late=carry", "cutoff", "async", "param-exchange", "shadow",
                          "shadow:merge=bmuf", "sync-switch", "sync-switch:reverse=on", "smooth-switch"});
    return;
  }
  period = 1 + dice.below(12);
  fragments = dice.one_in(2) ? 1 : std::min(period, 2 + dice.below(3));
  delay = dice.one_in(2) ? 0 : 1 + dice.below(period / fragments);
  warmup = dice.one_in(5) ? 1 + dice.below(30) : 0;
  method = fmt::format("local:period={}:fragments={}:delay={}:warmup={}", period, fragments, delay, warmup);
  outer = dice.any_of(
      {Outer::none, Outer::none, Outer::none, Outer::automatic, Outer::automatic, Outer::nesterov});
  if (outer == Outer::none) method += ":outer-momentum=0";
  if (outer == Outer::nesterov) method += ":outer-lr=0.7:outer-momentum=0.3:nesterov=on";
  method += dice.any_of({"", "", "", "", "", ":pace=1,0.5", ":pace=0.25,1", ":pace=auto"});
  if (fragments == 1 && delay == 0 && dice.one_in(4))
    method += dice.any_of({":optimizer-state=average", ":optimizer-state=reset"});
  else if (task == Task::adam)
    method += dice.any_of({"", ":second-moment=1", ":second-moment=3"});
}

std::uint64_t Trial::exchanges_until(std::uint64_t step) const {
  return step <= warmup ? step : warmup + (step - warmup) * fragments / period;
}

double Trial::rate(std::uint64_t step) const {
  const double highest = task == Task::constant ? 0.01 : 0.06;
  if (rates == Rates::flat) return highest;
  if (rates == Rates::warmup) return highest * std::min(1.0, static_cast<double>(step) / 20);
  return highest * (1 + std::cos(std::numbers::pi * static_cast<double>(step % 50) / 50)) * 0.75;
}

double Trial::target(std::size_t index) {
  return noise(index);
}

double Trial::gradient(const Data& data, std::uint64_t step, std::size_t index, double weight) const {
  if (data.id == 1 && step == bad_step && index == 0) return step % 2 == 0 ? 1e6 : std::nan("");
  if (task == Task::constant) return -target(index);
  // Half of the weights follow the noise and never forget, so a fault early in the run still shows at its
  // end.
  const double jitter = noise(base::mix(step * 64 + data.id) + index);
  return index % 2 == 0 ? weight - target(index) + 0.1 * jitter : 0.1 * jitter;
}

std::string Trial::text() const {
  const auto when = [](bool condition, const char* words) { return condition ? words : ""; };
  return fmt::format(
      "{} {}, {} steps{}, {}, {}{}{}{}{}{}{}", method, codec, steps, when(tells_steps, " (told)"),
      std::array{"constant", "sgd", "adam"}[static_cast<std::size_t>(task)],
      std::array{"flat", "warmup", "restarts"}[static_cast<std::size_t>(rates)], when(sums, ", sum"),
      when(has_unequal_batches, ", unequal batches"), when(is_bf16, ", bf16"), when(is_on_gpu, ", GPU"),
      when(is_large, ", large"), bad_step < steps ? fmt::format(", bad step {}", bad_step) : "");
}

void run_trial(bool is_elastic, const std::function<void(Trial&, Dice&)>& run) {
  Dice dice(test_seed());
  Trial trial(dice, is_elastic);
  std::string error;
  try {
    run(trial, dice);
  } catch (const std::exception& thrown) {
    error = thrown.what();
  }
  fmt::print("{}{}\n", trial.text(), trial.notes);
  if (!error.empty()) FAIL(error);
  SUCCEED();
}

}  // namespace tutti::random_runs
