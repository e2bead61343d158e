#pragma once

#include <cstddef>
#include <span>

#include "codecs/arithmetic/sparse_block.hpp"
#include "codecs/sparse/select.hpp"

/// Writes and reads a SparseBlock that has two bits for each value.
namespace tutti::codecs::loops {

/// Writes layout.bytes() bytes, and stores the rounding error of each entry at its index in `residual`.
void write_two_bits(SparseBlock layout, const SparseValues& entries, std::span<float> residual,
                    std::span<std::byte> out);
/// Adds the entries to `sum`. Throws MismatchError if they are impossible.
void add_two_bits(SparseBlock layout, std::span<const std::byte> in, std::span<float> sum);

}  // namespace tutti::codecs::loops
