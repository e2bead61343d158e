#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

/// A *correction* is a lossless code that turns an estimate of an array of floats into the exact values. The
/// *error* of a value is the difference between the bit patterns of the value and of its estimate. A
/// correction is short in the two cases that catch_up.hpp needs:
/// - The estimate comes from encoding a codec's output a second time, and the scales of some blocks differ
///   slightly, as with onebit. The same error then repeats throughout a block.
/// - The estimate is zero and the values are sparse, often with only a few distinct magnitudes.
///
/// The code predicts that a zero in the estimate is exact, and that any other value has the same error as the
/// last misprediction. For each misprediction, it stores:
/// 1. the number of correct predictions since the previous misprediction;
/// 2. the highest bit of the error;
/// 3. the position of the other 31 bits in a move-to-front list, followed by those bits if the list lacks
///    them.
namespace tutti::synchronizer {

/// Returns the correction that turns `estimate` into `values`. Returns nothing if most predictions are wrong,
/// because the plain values are then about as short.
std::optional<std::vector<std::uint32_t>> correction_of(std::span<const float> estimate,
                                                        std::span<const float> values);

/// Turns `estimate` into the exact values, in place. Throws InvalidArgument if the correction is damaged.
void apply_correction(std::span<const std::uint32_t> correction, std::span<float> estimate);

}  // namespace tutti::synchronizer
