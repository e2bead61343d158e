#pragma once

#include <span>

namespace tutti::base {

/// Returns whether no value is infinite or NaN.
bool all_finite(std::span<const float> values);

}  // namespace tutti::base
