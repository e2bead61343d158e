#include <array>

#include "methods/policies/policy.hpp"

namespace tutti::methods {
namespace {

/// Bulk-synchronous SGD: all ranks combine their results in every step. With payload=gradient they average
/// gradients and take the same step, like DistributedDataParallel in PyTorch. With payload=parameters each
/// rank takes a local step, and then the replicas are averaged.
///
/// For SGD with or without momentum, the two payloads give the same results up to rounding. Every other
/// method has a neutral setting in which it reproduces one of the two; see Method::neutral.
std::vector<Phase> make_bsp(Setup& setup) {
  const std::string payload =
      setup.options.choice("payload", {"gradient", "parameters"},
                           "Average the gradients before the optimizer step, or the parameters after it");
  if (payload == "gradient") return {{.policy = LockstepPolicy{}}};
  return {
      {.policy = LockstepPolicy{.payload = Payload::parameters, .momentum = momentum_from(setup.options)}}};
}

}  // namespace

Method describe_bsp() {
  return {.name = "bsp",
          .summary = "Synchronous SGD, as in DDP: average the gradients of all ranks in every step",
          .source = "Valiant, Bulk-synchronous parallel, 1990",
          .make = make_bsp,
          .neutral = "payload=gradient",
          .variants = {"payload=parameters"},
          .supports_membership = true};
}

}  // namespace tutti::methods
