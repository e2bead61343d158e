#pragma once

#include <cstddef>
#include <optional>
#include <span>

#include "synchronizer/run.hpp"

/// Adam divides each step by the root of the gradient's mean square, which is signal plus noise. The gradient
/// of one of n replicas has n times the noise of their mean, so its steps are up to √n times shorter than
/// those of bsp. That ratio is the *shortfall*.
namespace tutti::synchronizer {

/// Estimates the signal's share in the mean square of this rank's gradients, from a sample of Adam's moments.
/// After t steps and with bias correction, m² / v is 1 for a constant gradient, and for pure noise about
///
///     (1 - β₁) / (1 + β₁) · (1 + β₁ᵗ) / (1 - β₁ᵗ).
///
/// The share is the position of the sample's mean between these two. It is empty without
/// SyncOptions::adam_betas, or if the moments cannot tell, as before the second step. `scratch` is in
/// Run::workspace(), for which the host waits once. Not collective.
std::optional<double> signal_share(const Run& run, Array<float>& scratch);

inline constexpr std::size_t max_sampled_moments = 1024;

/// The first half of signal_share(), which does not wait. Returns some first moments in `scratch`, followed
/// by the second moments of the same elements.
std::span<const float> sample_moments(const Run& run, Array<float>& scratch);
/// The second half, for a copy of that sample in host memory. No optimizer step may lie between the two.
std::optional<double> signal_share_in(std::span<const float> sample, const Run& run);

/// Returns how many times longer Adam's steps would be with the mean gradient of so many replicas.
double shortfall(double signal_share, double replicas);

}  // namespace tutti::synchronizer
