#include "methods/policies/local_sgd.hpp"

namespace tutti::methods {
namespace {

/// Local SGD whose outer optimizer is SGD with Nesterov momentum, with the constants of the paper.
std::vector<Phase> make_diloco(Setup& setup) {
  return make_local_sgd(setup, {.learning_rate = 0.7, .momentum = "0.9", .nesterov = true});
}

}  // namespace

Method describe_diloco() {
  return {.name = "diloco",
          .summary =
              "Local SGD with the outer optimizer of the DiLoCo paper, whose learning rate and momentum need "
              "tuning",
          .source = "Douillard et al., DiLoCo, 2023",
          .make = make_diloco,
          .neutral = "period=1:outer-lr=1:outer-momentum=0:nesterov=off",
          .advice = {.without_momentum = true,
                     .reason = "it would overshoot together with an outer momentum above 0.8"},
          .supports_membership = true};
}

}  // namespace tutti::methods
