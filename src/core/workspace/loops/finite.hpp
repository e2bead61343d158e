#pragma once

#include <span>

namespace tutti::workspace {

/// Returns the result of base::all_finite(), with the widest vectors of this processor. bsp checks every
/// gradient during the backward pass.
bool are_finite_on_host(std::span<const float> values);

}  // namespace tutti::workspace
