#include "methods/policies/policy.hpp"

namespace tutti::methods {
namespace {

/// Reads an option that is on or off. Returns nothing for its default value, which is called `unset`.
std::optional<bool> optional_flag(OptionParser& options, const char* name, const char* unset) {
  const std::string choice = options.choice(name, {unset, "on", "off"});
  return choice == unset ? std::nullopt : std::optional(choice == "on");
}

/// Measures steps, codecs and link, and runs the setting of bsp or local that plan_for() chooses for them. It
/// adapts to the link and to the speed of the ranks, never to the loss.
///
/// With pace=on, slow ranks may skip steps. A program that has its own collectives between steps would then
/// deadlock, so by default they do that only in an elastic run or after Synchronizer::enable_pace(). With a
/// huge `overhead`, the plan is always plain bsp. `replica` is the largest replica that a plan may have.
std::vector<Phase> make_auto(Setup& setup) {
  return {{.policy = PlanningPolicy{.overhead = setup.options.real("overhead", 0.1, 0.001, 1e12),
                                    .may_skip_steps = optional_flag(setup.options, "pace", "default"),
                                    .may_return = optional_flag(setup.options, "back-to-bsp", "auto"),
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
