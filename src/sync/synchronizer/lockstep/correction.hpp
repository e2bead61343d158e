#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

/// A *correction* turns an estimate of some values into their exact bits. It is short in two cases:
/// - A codec has encoded its own output again, and the scales of some blocks have come out slightly
///   different, as with onebit. Then the *error*, the difference of the bit patterns, repeats in a block.
/// - The estimate is zero, and the values are a sparse sum, perhaps of a few different magnitudes.
///
/// So a zero in the estimate is predicted to be right, and any other value to have the last error. For each
/// wrong prediction, the correction has the number of right ones before it, the highest bit of the error, and
/// the place of its other bits in a move-to-front list. If they are not in the list, they follow.
namespace tutti::synchronizer {

/// Returns nothing if most predictions are wrong, so that the values themselves are about as short.
std::optional<std::vector<std::uint32_t>> correction_of(std::span<const float> estimate,
                                                        std::span<const float> values);

/// Throws InvalidArgument if the correction is damaged.
void apply_correction(std::span<const std::uint32_t> correction, std::span<float> estimate);

}  // namespace tutti::synchronizer
