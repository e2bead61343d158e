#include "methods/policies/policy.hpp"

namespace tutti::methods {
namespace {

/// Reads an option with the values on, off and `unset`, which is the default. Returns nothing for `unset`.
std::optional<bool> optional_flag(OptionParser& options, const char* name, const char* unset) {
  const std::string choice = options.choice(name, {unset, "on", "off"});
  return choice == unset ? std::nullopt : std::optional(choice == "on");
}

/// Measures the step times, the speed of the codecs and the bandwidth, and runs the setting of bsp or local
/// SGD that plan_for() chooses for these measurements. The choice never depends on the loss.
///
/// With pace=on, stragglers may skip steps. That would deadlock a program that calls its own collectives
/// between steps, so by default ranks skip steps only in an elastic run or after Synchronizer::enable_pace().
/// With a huge `overhead`, the plan is always plain bsp. The option `replica` limits the size of the replicas
/// that a plan may use.
std::vector<Phase> make_auto(Setup& setup) {
  return {{.policy = PlanningPolicy{.overhead = setup.options.real("overhead", 0.1, 0.001, 1e12),
                                    .may_skip_steps = optional_flag(setup.options, "pace", "default"),
                                    .may_return = optional_flag(setup.options, "back-to-bsp", "auto"),
                                    .largest_replica = replica_scope_named(
                                        setup.options.choice("replica", {"site", "node", "rank"})),
                                    .steps = setup.steps},
           .may_scale_learning_rate = setup.options.flag("scale-rate", true)}};
}

}  // namespace

Method describe_auto() {
  return {.name = "auto",
          .summary = "Measure steps and link, and choose among the settings of bsp and local, with a codec",
          .source = "our own; see docs/reference/methods.md",
          .make = make_auto,
          .neutral = "overhead=1e12",
          .variants = {"pace=off"},
          .supports_membership = true};
}

}  // namespace tutti::methods
