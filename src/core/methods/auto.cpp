#include "methods/policies/policy.hpp"

namespace tutti::methods {
namespace {

std::optional<bool> may_return_from(OptionParser& options) {
  const std::string choice = options.choice("back-to-bsp", {"auto", "on", "off"});
  return choice == "auto" ? std::nullopt : std::optional(choice == "on");
}

/// Measures steps, codecs and link, and runs the setting of bsp or local that plan_for() chooses for them. It
/// adapts to the link and to the speed of the ranks, never to the loss.
///
/// With pace=off no rank skips steps, for programs that have collectives of their own between steps. With a
/// huge `overhead`, the plan is always plain bsp. `replica` is the largest replica that a plan may have.
std::vector<Phase> make_auto(Setup& setup) {
  return {{.policy = PlanningPolicy{.overhead = setup.options.real("overhead", 0.1, 0.001, 1e12),
                                    .may_skip_steps = setup.options.flag("pace", true),
                                    .may_return = may_return_from(setup.options),
                                    .largest_replica = replica_scope_named(
                                        setup.options.choice("replica", {"site", "node", "rank"})),
                                    .steps = setup.steps},
           .may_scale_rate = setup.options.flag("scale-rate", true)}};
}

}  // namespace

Method describe_auto() {
  return {.name = "auto",
          .summary = "Measure steps and link, and choose among the settings of bsp and local, with a codec",
          .source = "our own; see docs/methods.md",
          .make = make_auto,
          .neutral = "overhead=1e12",
          .variants = {"pace=off"},
          .supports_membership = true};
}

}  // namespace tutti::methods
