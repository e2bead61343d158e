#include "methods/policies/policy.hpp"

namespace tutti::methods {
namespace {

/// Reads an option with the values on, off and `unset`, which is the default. Returns nothing for `unset`.
std::optional<bool> optional_flag(OptionParser& options, const char* name, const char* unset,
                                  std::string_view meaning) {
  const std::string choice = options.choice(name, {unset, "on", "off"}, meaning);
  return choice == unset ? std::nullopt : std::optional(choice == "on");
}

/// Measures the step times, the speed of the codecs and the bandwidth, and runs the setting of bsp or local
/// SGD that plan_for() chooses for these measurements. The choice never depends on the loss.
///
/// With pace=on, stragglers may skip steps. The model then learns little from data that only they have, and a
/// program's own collectives between steps would deadlock, so the default needs Synchronizer::enable_pace().
/// With a huge `overhead`, the plan is always plain bsp. The option `replica` limits the size of the replicas
/// that a plan may use.
std::vector<Phase> make_auto(Setup& setup) {
  OptionParser& options = setup.options;
  const double overhead = options.real("overhead", 0.1, 0.001, 1e12,
                                       "How much speed to trade for accuracy: bsp is preferred even if it is "
                                       "estimated to be slower by three times this fraction");
  const std::optional<bool> may_skip_steps =
      optional_flag(options, "pace", "default",
                    "Let stragglers skip steps. By default, they do so only in tutti train without "
                    "--data-partition");
  const std::optional<bool> may_return = optional_flag(
      options, "back-to-bsp", "auto",
      "Allow a return from local SGD to bsp. By default, it is allowed if tutti knows all optimizer state");
  const std::string replica = options.choice("replica", {"site", "node", "rank"},
                                             "The largest group of ranks that may form one replica");
  return {{.policy = PlanningPolicy{.overhead = overhead,
                                    .may_skip_steps = may_skip_steps,
                                    .may_return = may_return,
                                    .largest_replica = replica_scope_named(replica),
                                    .steps = setup.steps},
           .scale_rate = scale_rate_from(options)}};
}

}  // namespace

Method describe_auto() {
  return {
      .name = "auto",
      .summary = "Measure the step time and the network, and choose a codec and a setting of bsp or local",
      .source = "our own; see docs/reference/methods.md",
      .make = make_auto,
      .neutral = "overhead=1e12",
      .variants = {"pace=off"},
      .supports_membership = true};
}

}  // namespace tutti::methods
