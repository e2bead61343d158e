#include "synchronizer/lockstep/shortfall.hpp"

#include <algorithm>
#include <cmath>

#include "base/random.hpp"

namespace tutti::synchronizer {
namespace {

/// Signal and noise look alike unless the first moment is a mean of several gradients.
bool can_tell_signal(const Run& run) {
  return run.options.adam_betas && run.options.adam_betas->first > 0 && run.updates >= 2;
}

}  // namespace

std::optional<double> signal_share(const Run& run, Array<float>& scratch) {
  const std::span<const float> sample = sample_moments(run, scratch);
  if (sample.empty()) return {};
  return signal_share_in(scratch.workspace().download(sample), run);
}

// Each piece may cost a callback, so there are few: one at a random place in each sixteenth of the model.
std::span<const float> sample_moments(const Run& run, Array<float>& scratch) {
  if (!can_tell_signal(run)) return {};
  constexpr std::size_t pieces = 16;
  constexpr std::size_t piece_size = max_sampled_moments / 2 / pieces;
  const std::span<float> sample = scratch.resize(max_sampled_moments);
  std::size_t filled = 0;
  for (const Tensors* const moments : {&run.first_moments, &run.second_moments}) {
    for (std::size_t i = 0; i < pieces; ++i) {
      const base::Range part = base::part_of(run.second_moments.size(), i, pieces);
      const std::size_t count = std::min(part.size(), piece_size);
      if (count == 0) continue;
      const std::size_t offset = base::mix(run.updates * pieces + i) % (part.size() - count + 1);
      moments->read(part.first + offset, sample.subspan(filled, count), scratch.workspace());
      filled += count;
    }
  }
  return sample.first(filled);
}

std::optional<double> signal_share_in(std::span<const float> sample, const Run& run) {
  if (!can_tell_signal(run)) return {};
  const auto [beta1, beta2] = *run.options.adam_betas;
  const double bias1 = std::pow(beta1, static_cast<double>(run.updates));
  const double bias2 = std::pow(beta2, static_cast<double>(run.updates));
  const double of_noise = (1 - beta1) / (1 + beta1) * (1 + bias1) / (1 - bias1);
  const std::size_t count = sample.size() / 2;
  double sum = 0;
  double used = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const double m = static_cast<double>(sample[i]) / (1 - bias1);
    const double v = static_cast<double>(sample[count + i]) / (1 - bias2);
    if (!std::isfinite(m) || !std::isfinite(v) || v <= 0) continue;  // such as an unused row
    sum += m * m / v;
    ++used;
  }
  if (used == 0) return {};
  return std::clamp((sum / used - of_noise) / (1 - of_noise), 0.0, 1.0);
}

double shortfall(double signal_share, double replicas) {
  constexpr double max_replicas = 32;  // with more, a small error of the share would decide the result
  return 1 / std::sqrt(signal_share + (1 - signal_share) / std::min(replicas, max_replicas));
}

}  // namespace tutti::synchronizer
