#pragma once

#include <cstddef>
#include <span>

#include "codecs/sparse/select.hpp"

namespace tutti::codecs::loops {

/// Adds `in` to `values`, and moves the `want` largest sums to `entries`, together with all that equal the
/// smallest of them. Zeros are never moved.
///
/// It finds the threshold by counting, in several passes that begin at `guess`. So `values` should fit into
/// the cache, but the time hardly depends on `want`. The entries do not depend on `guess`.
void select_many(std::span<const float> in, std::span<float> values, std::size_t want, Key guess,
                 SparseValues& entries);

}  // namespace tutti::codecs::loops
