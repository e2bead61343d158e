#include "reducer/old_results.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <limits>
#include <utility>

namespace tutti::reducer {
namespace {

/// A sample consists of a few runs of consecutive values, which are spread over the view.
constexpr std::size_t runs_per_sample = 4;
constexpr std::size_t values_per_run = 8;
constexpr std::size_t values_per_sample = runs_per_sample * values_per_run;

/// Returns the size of `values` if all are zero.
std::size_t first_nonzero(std::span<const float> values) {
  static constexpr std::array<std::byte, 1024> zeros{};
  for (std::size_t first = 0; first < values.size(); first += zeros.size() / sizeof(float)) {
    const auto block = values.subspan(first, std::min(zeros.size() / sizeof(float), values.size() - first));
    if (std::memcmp(std::as_bytes(block).data(), zeros.data(), block.size_bytes()) == 0) continue;
    const auto found = std::ranges::find_if(block, [](float value) { return value != 0; });
    if (found != block.end()) return first + static_cast<std::size_t>(found - block.begin());
  }
  return values.size();
}

bool is_same_value(float a, float b) {
  return a == b || (std::isnan(a) && std::isnan(b));
}

/// Whether `after` is `before` times a factor in (0, 1], apart from rounding. If the values of `before` have
/// only one magnitude, a new gradient could look like that, so the factor must be 1.
bool is_scaled_down(std::span<const float> before, std::span<const float> after) {
  constexpr float rounding = 8 * std::numeric_limits<float>::epsilon();
  const auto largest = static_cast<std::size_t>(
      std::ranges::max_element(before, {}, [](float value) { return std::abs(value); }) - before.begin());
  const bool has_pattern =
      std::ranges::any_of(before, [&](float value) { return std::abs(value) < std::abs(before[largest]); });
  const bool is_scaled = has_pattern && !is_same_value(before[largest], after[largest]);
  const float factor = is_scaled ? after[largest] / before[largest] : 1;
  return factor > 0 && factor <= 1 && std::ranges::equal(before, after, [factor](float old, float value) {
           return is_same_value(old * factor, value) ||
                  std::abs(old * factor - value) <=
                      rounding * std::abs(value) + std::numeric_limits<float>::min();
         });
}

}  // namespace

OldResults::OldResults(workspace::Workspace& workspace, std::vector<std::span<const float>> views)
    : workspace_(workspace), views_(std::move(views)), samples_(workspace) {
  for (const std::span<const float> view : views_) firsts_.push_back(view.size());
  samples_.assign_zeros((static_cast<std::size_t>(Moment::now) + 1) * views_.size() * values_per_sample);
}

void OldResults::end_step() {
  // A search on a GPU would block on the stream.
  for (std::size_t i = 0; i < views_.size(); ++i)
    firsts_[i] = workspace_.stream() ? 0 : first_nonzero(views_[i]);
  take_samples(Moment::end_of_step, 0, views_.size());
  has_begun_ = false;
}

void OldResults::begin_step() {
  if (!std::exchange(has_begun_, true)) take_samples(Moment::begin_of_step, 0, views_.size());
}

bool OldResults::is_in_view(std::size_t parameter) {
  take_samples(Moment::now, parameter, parameter + 1);
  const auto values_at = [&](Moment moment) { return workspace_.download(sample_at(moment, parameter)); };
  const std::vector<float> result = values_at(Moment::end_of_step);
  const std::vector<float> at_begin = values_at(Moment::begin_of_step);
  return std::ranges::any_of(result, [](float value) { return value != 0; }) &&
         is_scaled_down(result, at_begin) &&
         std::ranges::equal(at_begin, values_at(Moment::now), is_same_value);
}

std::span<float> OldResults::sample_at(Moment moment, std::size_t parameter) const {
  return samples_.span().subspan(
      (static_cast<std::size_t>(moment) * views_.size() + parameter) * values_per_sample,
      std::min(values_per_sample, views_[parameter].size() - firsts_[parameter]));
}

void OldResults::take_samples(Moment moment, std::size_t first, std::size_t last) {
  // A kernel launch makes only a few dozen copies, so the runs of a sample are adjacent on a GPU.
  const std::size_t length = workspace_.stream() ? values_per_sample : values_per_run;
  copies_.clear();
  for (std::size_t i = first; i < last; ++i) {
    const std::span<const float> rest = views_[i].subspan(firsts_[i]);
    const std::span<float> sample = sample_at(moment, i);
    const std::size_t gap = (rest.size() - sample.size()) / (runs_per_sample - 1);
    for (std::size_t at = 0; at < sample.size(); at += length)
      copies_.push_back({.from = &rest[at + at / length * gap],
                         .to = &sample[at],
                         .count = std::min(length, sample.size() - at)});
  }
  if (!copies_.empty()) workspace_.copy_many(copies_, 1);
}

}  // namespace tutti::reducer
