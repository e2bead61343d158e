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
/// With pace=on, stragglers may skip steps. That would deadlock a program that calls its own collectives
/// between steps, so by default ranks skip steps only in an elastic run or after Synchronizer::enable_pace().
/// With a huge `overhead`, the plan is always plain bsp. The option `replica` limits the size of the replicas
/// that a plan may use.
std::vector<Phase> make_auto(Setup& setup) {
  OptionParser& options = setup.options;
  const double overhead = options.real("overhead", 0.1, 0.001, 1e12,
                                       "How much speed to trade for accuracy: bsp is preferred even if it is "
                                       "estimated to be slower by three times this fraction");
  const std::optional<bool> may_skip_steps =
      optional_flag(options, "pace", "default",
                    "Let stragglers skip steps. By default, they do so in tutti train, in elastic runs, and "
                    "in loops over sync.batches()");
  const std::optional<bool> may_return = optional_flag(
      options, "back-to-bsp", "auto",
      "Allow a return from local SGD to bsp. By default, it is allowed if tutti knows all optimizer state");
  const std::string replica = options.choice("replica", {"site", "node", "rank"},
                                             "The largest group of ranks that may form one replica");
  const bool may_scale_learning_rate =
      options.flag("scale-rate", true,
                   "Raise Adam's learning rate for local steps, by up to a factor of 2, if the run has fewer "
                   "than 500 planned steps");
  return {{.policy = PlanningPolicy{.overhead = overhead,
                                    .may_skip_steps = may_skip_steps,
                                    .may_return = may_return,
                                    .largest_replica = replica_scope_named(replica),
                                    .steps = setup.steps},
           .may_scale_learning_rate = may_scale_learning_rate}};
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
