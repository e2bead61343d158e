#pragma once

#include <algorithm>
#include <string>
#include <vector>

#include "methods/policies/policy.hpp"

/// The synchronization methods, for tests of what all of them promise.
namespace tutti {

/// Returns the specs of a method: its name, and then its variants.
inline std::vector<std::string> specs_of(const methods::Method& method) {
  std::vector<std::string> specs{std::string(method.name)};
  for (const std::string_view variant : method.variants)
    specs.push_back(specs.front() + ":" + std::string(variant));
  return specs;
}

inline std::vector<methods::Phase> phases_of(std::string_view spec) {
  return methods::make_phases(spec, 0, 4, 100, 0);
}

inline bool depends_on_time(std::string_view spec) {
  return std::ranges::any_of(phases_of(spec), &methods::Phase::depends_on_time);
}

inline bool can_be_replayed(std::string_view spec) {
  return methods::why_no_replay(phases_of(spec)).empty();
}

}  // namespace tutti
