#include "synchronizer/drift.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::synchronizer {
namespace {

/// The number of optimizer steps before the comparison, which gives a bug time to show in the parameters.
constexpr std::uint64_t steps_before_comparison = 3;
/// The relative rounding error of one step: a few units in the last place of fp32.
constexpr double rounding_of_a_step = 5e-7;

std::uint64_t hash_of_replica(const Tensors& parameters) {
  const std::vector<std::uint64_t> hashes = parameters.hashes();
  return std::accumulate(hashes.begin(), hashes.end(), std::uint64_t{0});
}

Sketch sketch_of(const Tensors& parameters) {
  Sketch sketch{.is_included = 1};
  parameters.inspect(parameters.all(), [&](std::size_t index, std::span<float> values) {
    for (const float stored : values) {
      const auto value = static_cast<double>(stored);
      const std::uint64_t random = base::mix(++index);
      sketch.sums[(random >> 1U) % sketch.sums.size()] += (random & 1U) != 0 ? value : -value;
      sketch.squared_norm += value * value;
    }
  });
  return sketch;
}

double relative_distance(const Sketch& a, const Sketch& b) {
  double squares = 0;
  for (std::size_t i = 0; i < a.sums.size(); ++i) squares += std::pow(a.sums[i] - b.sums[i], 2);
  return squares == 0 ? 0 : std::sqrt(squares / std::max(a.squared_norm, b.squared_norm));
}

}  // namespace

void DriftCheck::begin(std::uint64_t step) {
  first_step_ = step;
  has_drifted_.reset();
  is_included_ = true;
  is_expected_ = needs_sketch_ = false;
  hash_.reset();
  sketch_.reset();
}

void DriftCheck::before_step(const Group& group) {
  if (!has_drifted_.has_value() && group.step >= first_step_.value() + steps_before_comparison)
    hash_ = group.ranks.size() > 1 ? hash_of_replica(group.parameters) : 0;
  if (needs_sketch_) sketch_ = sketch_of(group.parameters);
}

void DriftCheck::after_sum(const Group& group, bool has_data) {
  is_included_ = is_included_ && has_data;
  if (const std::optional<Sketch> sketch = std::exchange(sketch_, std::nullopt)) {
    needs_sketch_ = false;
    if (!has_warned_) warn(group, *sketch);
  }
  if (const std::optional<std::uint64_t> hash = std::exchange(hash_, std::nullopt)) {
    has_drifted_ = hashes_differ(group, *hash);
    needs_sketch_ = *has_drifted_ && !is_expected_;
  }
}

void DriftCheck::report(const Group& group, bool is_final) {
  if (has_begun() && (is_final || !has_warned_) && hashes_differ(group, hash_of_replica(group.parameters)))
    warn(group, sketch_of(group.parameters));
}

bool DriftCheck::hashes_differ(const Group& group, std::uint64_t own) const {
  // The maxima of the hashes and of their complements are the largest and the smallest hash.
  std::array<std::uint64_t, 2> extremes{};
  if (is_included_) extremes = {own, ~own};
  group.ranks.allreduce(extremes, Op::max, {.name = "hashes of replicas"});
  return extremes[0] > ~extremes[1];
}

void DriftCheck::warn(const Group& group, const Sketch& own) {
  const std::vector<Sketch> sketches =
      group.ranks.allgather_value(is_included_ ? own : Sketch(), {.name = "sketches of replicas"});
  const auto reference = std::ranges::max_element(sketches, {}, &Sketch::is_included);
  auto farthest = reference;
  double distance = 0;
  for (auto other = reference + 1; other != sketches.end() && !std::isnan(distance); ++other) {
    if (other->is_included == 0 || relative_distance(*reference, *other) < distance) continue;
    farthest = other;
    distance = relative_distance(*reference, *other);
  }
  // Rounding errors add up like a random walk.
  if (distance < rounding_of_a_step * std::sqrt(static_cast<double>(group.step - first_step_.value())))
    return;
  has_warned_ = true;
  if (group.ranks.rank() != 0) return;
  collectives::log_of(group.ranks)(
      base::Level::warning,
      "after step {}, the replicas differ, although all ranks have received the same gradients: the "
      "parameters of ranks {} and {}{} have a relative distance of about {:.2g}, so the result may be a "
      "poor model. Check that every rank applies the averaged gradient, uses the same learning rate, skips "
      "the same steps, and has the same seed for stochastic rounding",
      group.step, reference - sketches.begin(), farthest - sketches.begin(), group.suffix, distance);
}

}  // namespace tutti::synchronizer
