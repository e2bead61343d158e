#pragma once

#include <string_view>
#include <vector>

#include "methods/policies/policy.hpp"

namespace tutti::methods {

/// The defaults of the options outer-lr, outer-momentum and nesterov. Only these distinguish `diloco` from
/// `local`.
struct OuterDefaults {
  double learning_rate = 1;
  std::string_view momentum = "auto";
  bool nesterov = false;
};

/// Creates the phases of `local` or `diloco`. methods/local.cpp describes the options.
std::vector<Phase> make_local_sgd(Setup& setup, const OuterDefaults& defaults);

}  // namespace tutti::methods
