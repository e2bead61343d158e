#include "reducer/states.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"

namespace tutti::reducer {
namespace {

/// Returns for each parameter a range that covers its runs. It begins at a multiple of 16 bytes, which
/// kernels access at once.
std::vector<base::Range> extents_of(std::span<const compressed_allreduce::ParameterSlice> runs,
                                    std::size_t parameters) {
  std::vector<base::Range> extents(parameters);
  for (const compressed_allreduce::ParameterSlice& run : runs) {
    base::Range& extent = extents[run.parameter];
    const std::size_t first = run.offset - run.offset % 4;
    extent = {extent.size() > 0 ? std::min(extent.first, first) : first,
              std::max(extent.last, run.offset + run.count)};
  }
  return extents;
}

}  // namespace

std::span<const float> residual_of(const CodecState& state) {
  const auto found = state.arrays().find(residual_name);
  return found == state.arrays().end() ? std::span<const float>() : std::span(found->second);
}

void add_scaled(std::span<float> sum, std::span<const float> values, float factor) {
  for (std::size_t i = 0; i < values.size(); ++i) sum[i] += factor * values[i];
}

std::vector<float> copy_of(std::span<const float> values) {
  return {values.begin(), values.end()};
}

CodecStates::CodecStates(Communicator& communicator, std::span<const Reducer::Parameter> parameters, Op op,
                         bool in_levels)
    : communicator_(communicator), op_(op), in_levels_(in_levels), pointers_(parameters.size()) {
  for (const Reducer::Parameter& parameter : parameters) {
    slots_.emplace_back();
    slots_.back().name = parameter.name;
    slots_.back().count = parameter.count;
    slots_.back().rows = parameter.rows;
    index_of_name_.emplace(parameter.name, slots_.size() - 1);
  }
}

void CodecStates::assign(std::size_t parameter, const Codec& codec, std::string_view spec) {
  Slot& slot = slots_[parameter];
  slot.codec = &codec;
  slot.spec = spec;
  slot.state = std::make_unique<compressed_allreduce::ParameterCodecState>(slot.count);
  pointers_[parameter] = slot.state.get();
}

bool CodecStates::has_residual(std::size_t parameter) const {
  const Slot& slot = slots_[parameter];
  return !slot.pending.empty() || (slot.codec != nullptr && slot.codec->has_feedback());
}

std::vector<float> CodecStates::next_residual_part(std::size_t parameter) {
  Slot& slot = slots_[parameter];
  std::vector<float> now(slot.pending.size());
  if (now.empty()) return now;
  const auto part = static_cast<float>(1 / slot.pending_steps);
  for (std::size_t i = 0; i < now.size(); ++i) {
    now[i] = slot.pending[i] * part;
    slot.pending[i] -= now[i];
  }
  slot.pending_steps -= 1;
  if (slot.pending_steps < 1) slot.pending.clear();
  return now;
}

std::string CodecStates::find_overflow(std::uint64_t step) {
  const auto infinite = [](const Slot& slot) { return slot.state && slot.state->range.infinite_result; };
  if (std::ranges::none_of(slots_, infinite)) return {};
  // One allreduce finds each parameter's largest value, and whether any gradient was infinite to begin with.
  std::vector<float> largest(slots_.size() + 1);
  float& has_infinite_gradient = largest.back();
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (!slots_[i].state) continue;
    const auto report = std::exchange(slots_[i].state->range, {});
    largest[i] = report.largest;
    if (report.infinite_gradient) has_infinite_gradient = 1;
  }
  communicator_.allreduce(largest, Op::max, {.name = "overflow of codecs"});
  if (has_infinite_gradient != 0) return {};  // the model itself has diverged
  const auto worst = std::ranges::max_element(largest);
  if (*worst == 0) return {};
  const Slot& slot = slots_[static_cast<std::size_t>(worst - largest.begin())];
  return fmt::format(
      "step {}: the gradient of '{}' is too large for codec '{}': its largest finite value is {:g}, the "
      "limit is {:g}; use {}, or a smaller learning rate if gradients keep growing",
      step, slot.name, slot.spec, *worst, slot.codec->max_value(),
      codecs::has_small_range(*slot.codec) ? "codec 'bf16', which has the range of fp32" : "no codec");
}

void CodecStates::use_device(workspace::Workspace& gpu, const Ownership& own) {
  on_device_.emplace(gpu);
  copy_to_device(own);
}

void CodecStates::make_room(const Ownership& own) {
  copy_to_host();
  copy_to_device(own);
}

void CodecStates::copy_to_host() {
  if (!on_device_) return;
  communicator_.wait_all();  // a step that fails after finish() has returned leaves wrong residuals
  on_device_->copy_to_host(pointers_);
}

void CodecStates::copy_to_device(const Ownership& own) {
  if (!on_device_) return;
  std::vector<DeviceStates::Content> contents(slots_.size());
  const std::vector<base::Range> shares = extents_of(own.share, slots_.size());
  const std::vector<base::Range> slices = extents_of(own.slices, slots_.size());
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    const Slot& slot = slots_[i];
    const base::Range encoded = in_levels_ ? shares[i] : base::Range{0, slot.count};
    if (slot.codec == nullptr || encoded.size() == 0) continue;
    contents[i] = {.kept = codecs::device_arrays(*slot.codec, slot.count, slot.rows),
                   .residual = encoded,
                   .owner_residual = has_owner_residual(slot) ? slices[i] : base::Range()};
  }
  on_device_->copy_to_device(pointers_, contents);
}

void CodecStates::add_pending(Slot& slot, std::span<const float> values, float factor) {
  slot.pending.resize(slot.count);
  slot.pending_steps = residual_release_steps;
  add_scaled(slot.pending, values, factor);
}

float CodecStates::owner_factor() const {
  return op_ == Op::average ? static_cast<float>(communicator_.size()) : 1;
}

bool CodecStates::has_owner_residual(const Slot& slot) {
  return slot.codec != nullptr && slot.codec->has_feedback() &&
         slot.codec->aggregation() == Aggregation::by_owner;
}

bool CodecStates::has_arrays() const {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (has_residual(i)) return true;
  }
  return false;
}

std::size_t CodecStates::find(std::string_view parameter) const {
  const auto found = index_of_name_.find(parameter);
  base::require(found != index_of_name_.end(),
                "the saved state has a parameter '{}', which this Reducer does not have", parameter);
  return found->second;
}

}  // namespace tutti::reducer
