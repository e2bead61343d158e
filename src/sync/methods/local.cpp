#include "methods/policies/local_sgd.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"

namespace tutti::methods {
namespace {

GlobalModel::Options outer_optimizer_from(OptionParser& options, std::uint64_t period,
                                          const OuterDefaults& defaults) {
  const auto rate = static_cast<float>(
      options.real("outer-lr", defaults.learning_rate, 0, 100,
                   "Learning rate of the outer optimizer, which applies the averaged update"));
  const bool nesterov =
      options.flag("nesterov", defaults.nesterov, "Use Nesterov momentum in the outer optimizer");
  // The automatic momentum is a complete outer optimizer. So it is not the default if the user has configured
  // a part of another outer optimizer.
  const bool has_outer_lr = options.is_given("outer-lr");
  const std::string momentum = options.text(
      "outer-momentum", defaults.momentum == "auto" && (has_outer_lr || nesterov) ? "0" : defaults.momentum,
      "Momentum of the outer optimizer: a number below 1, or auto to derive it from the period and the "
      "number of replicas");
  if (momentum == "auto") {
    base::require(rate == 1 && !nesterov,
                  "outer-momentum=auto is a whole outer optimizer; use the method local, and omit outer-lr "
                  "and nesterov");
    return {.automatic_period = period};
  }
  double factor = 0;
  base::require(base::read_number(momentum, factor) && factor >= 0 && factor <= 0.9999,
                "local SGD: outer-momentum='{}': expected auto, or a number from 0 to 0.9999", momentum);
  return {.rate = rate, .momentum = static_cast<float>(factor), .nesterov = nesterov};
}

}  // namespace

/// Local SGD: each rank takes `period` local steps, and then the replicas are averaged. The first `warmup`
/// steps use bsp instead (post-local SGD).
///
/// By default, the outer optimizer is the automatic momentum that GlobalModel describes. outer-momentum=0
/// gives textbook periodic averaging. With numbers for outer-lr and outer-momentum, the outer optimizer is
/// SGD with momentum on the global model x: u = outer-momentum · u + (mean - x), x += outer-lr · u. This is
/// SlowMo, and with nesterov=on it is the outer step of DiLoCo.
///
/// `fragments` and `delay` come from Streaming DiLoCo. The model is cut into `fragments` parts. Each part is
/// exchanged once per period, and the parts take turns at even intervals, which lowers the peak bandwidth. An
/// exchange overlaps with the next `delay` steps. It is always merged after exactly that many steps, so the
/// results stay deterministic.
///
/// The remaining options are explained elsewhere:
/// - `pace` lets stragglers skip steps; see pace.hpp.
/// - second-moment=N also averages Adam's second moments, once in N periods; see MomentExchange.
/// - scale-rate=on scales up Adam's learning rate in a short run; see RateScaling.
/// - replica=node or replica=site makes the ranks of a node or site one replica, which averages its gradients
///   in every step; see ReplicaGradient.
std::vector<Phase> make_local_sgd(Setup& setup, const OuterDefaults& defaults) {
  constexpr std::uint64_t max_steps = 1'000'000'000;
  constexpr std::uint64_t max_fragments = 1024;
  const std::uint64_t period = setup.options.number("period", 8, 1, max_steps,
                                                    "Number of steps between two averages of each parameter");
  const std::uint64_t warmup = setup.options.number(
      "warmup", 0, 0, max_steps, "Number of steps at the start that use synchronous SGD (post-local SGD)");
  LockstepPolicy policy{.payload = Payload::parameters,
                        .exchanges = every(period, warmup),
                        .global_model = GlobalModel(outer_optimizer_from(setup.options, period, defaults)),
                        .drops_diverged_replicas = true};
  policy.momentum = momentum_from(setup.options);
  policy.second_moment_interval =
      setup.options.number("second-moment", 0, 0, max_steps,
                           "Also average Adam's second moments, once in this many periods; 0 means never");
  base::require(policy.second_moment_interval == 0 || policy.momentum != MomentumPolicy::average,
                "local SGD: optimizer-state=average already averages the second moments; omit one of it and "
                "second-moment");
  const std::uint64_t fragments = setup.options.number(
      "fragments", 1, 1, std::min(period, max_fragments),
      "Split the model into this many parts, and exchange one part every period / fragments steps");
  const std::uint64_t delay =
      setup.options.number("delay", 0, 0, period / fragments,
                           "Overlap each exchange with this many steps, at most period / fragments");
  policy.schedule = {period, fragments, delay};
  policy.pace = pace_from(setup.options, setup.rank, setup.ranks);
  policy.replica = replica_scope_named(
      setup.options.choice("replica", {"rank", "node", "site"},
                           "Which ranks form one replica, and average their gradients in every step"));
  base::require(policy.momentum == MomentumPolicy::keep || (fragments == 1 && delay == 0),
                "local SGD: fragments and delay need optimizer-state=keep, since there is no step after "
                "which all of the model is merged");
  if (fragments > 1) {
    // Counts the exchanges that have started after `steps` steps. One starts every period / fragments steps,
    // rounded up to a whole step.
    const auto due = [=](std::uint64_t steps) { return (steps - warmup) * fragments / period; };
    policy.exchanges = [=](const StepInfo& info) { return due(info.step + 1) > due(info.step); };
    policy.fragment = [=](std::uint64_t step) { return due(step) % fragments; };
  }
  const ScaleRate scale_rate = scale_rate_from(setup.options);
  const bool is_automatic = policy.global_model.is_automatic();
  const Phase averaging{.first_step = warmup,
                        .policy = std::move(policy),
                        .scale_rate = is_automatic ? scale_rate : ScaleRate::off};
  if (warmup == 0) return {averaging};
  return {Phase{.policy = LockstepPolicy{}}, averaging};
}

Method describe_local() {
  return {.name = "local",
          .summary = "Local SGD: train each replica on its own, and average the replicas periodically",
          .source =
              "Stich, Local SGD, ICLR 2019; Lin et al., post-local SGD, ICLR 2020; Wang et al., SlowMo, ICLR "
              "2020; Douillard et al., Streaming DiLoCo, 2025",
          .make = [](Setup& setup) { return make_local_sgd(setup, {}); },
          .neutral = "period=1:outer-momentum=0",
          .variants = {"warmup=5:outer-momentum=0", "period=6:fragments=3:delay=2"},
          .supports_membership = true};
}

}  // namespace tutti::methods
