#include "synchronizer/stepper.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <mutex>
#include <utility>

#include "base/error.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::synchronizer {
namespace {

/// States consist of fp32 arrays, so a number is stored as four digits of 16 bits, which fp32 holds exactly.
using Digits = std::array<float, 4>;
constexpr unsigned digit_bits = 16;

}  // namespace

Run::Run(Communicator& communicator, const GpuStaging& program, bool elastic)
    : world(communicator),
      options(program.options()),
      parameters(program.tensors(), {Tensors::Role::parameter}, options),
      buffers(program.tensors(), {Tensors::Role::buffer}, options),
      optimizer(program.tensors(), {Tensors::Role::momentum, Tensors::Role::second_moment}, options),
      may_round(program.may_round_parameters()),
      is_elastic(elastic),
      clock(collectives::state_of(communicator).runtime().progress->scheduler()),
      trace(collectives::state_of(communicator).trace()),
      has_codec_state(!options.reducer.codec.empty()),
      global_samples(static_cast<std::uint64_t>(communicator.size())) {}

void Run::journal(std::string_view line) const {
  if (world.rank() == 0 && options.on_journal) options.on_journal(line);
}

float Run::batch_fraction() const {
  if (options.reducer.op == Op::average) return 1.0F / static_cast<float>(world.size());
  return static_cast<float>(static_cast<double>(own_samples) / static_cast<double>(global_samples));
}

void Run::count_exchange(std::optional<double> staleness, std::optional<double> distance,
                         std::optional<Seconds> began) {
  if (trace != nullptr)
    trace->add({base::TraceCategory::exchange, "exchange", began.value_or(call_began), clock.now(),
                fmt::format(R"("step":{},"method":{})", step, base::json_string(options.method))});
  ++merges;
  ++statistics.exchanges;
  statistics.staleness = staleness;
  statistics.distance = distance;
}

std::optional<double> Run::distance_to(std::span<const float> reference, std::size_t first) const {
  if (!options.measures_distance) return {};
  return relative_distance(parameters, first, reference);
}

void Payload::seal(Control control) const {
  std::ranges::copy(control.values(), values_.last(Control::size).begin());
  if (run_.options.reducer.op != Op::average) return;
  const std::size_t shards = run_.options.reducer.shards;
  const auto divisor = shards > 0 ? static_cast<float>(shards) : static_cast<float>(run_.world.size());
  for (float& value : values_.subspan(run_.parameters.size())) value *= divisor;
}

Control Payload::control() const {
  Control control;
  std::ranges::copy(values_.last(Control::size), control.values().begin());
  return control;
}

void Payload::clear() const {
  std::ranges::fill(values_, 0.0F);
}

void Payload::scale_for_own_step() const {
  if (run_.options.reducer.op != Op::sum) return;
  const auto ranks = static_cast<float>(run_.world.size());
  for (float& value : gradients()) value *= ranks;
}

void Payload::scale_for_fraction(float fraction) const {
  if (fraction <= 0) return;
  for (float& value : gradients()) value /= fraction;
}

std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator) {
  std::vector<Reducer::Parameter> parameters;
  for (const Tensors::Entry& entry : run.parameters.entries())
    parameters.push_back({.name = entry.tensor.name, .count = entry.tensor.count, .rows = entry.tensor.rows});
  // The last parameter is reduced first, which suits values that are known before backward.
  parameters.push_back({.name = "(totals)", .count = run.options.totals + Control::size, .compress = false});
  return std::make_unique<Reducer>(communicator, std::move(parameters), run.options.reducer);
}

bool SavedArrays::load(std::string_view name, std::span<float> to) const {
  const auto found = std::find_if(arrays_.rbegin(), arrays_.rend(), [&](const SyncState::Array& array) {
    return array.name == name && array.values.size() == to.size();
  });
  if (found == arrays_.rend()) return false;
  std::ranges::copy(found->values, to.begin());
  return true;
}

std::optional<std::uint64_t> SavedArrays::number(std::string_view name) const {
  Digits digits{};
  if (!load(name, digits)) return {};
  std::uint64_t number = 0;
  for (const float digit : digits) {
    if (!(digit >= 0 && digit < 1U << digit_bits)) return {};
    number = number << digit_bits | static_cast<std::uint64_t>(digit);
  }
  return number;
}

std::vector<ReducerState::Array> SavedArrays::with_prefix(std::string_view prefix) const {
  std::vector<ReducerState::Array> found;
  for (const SyncState::Array& array : arrays_) {
    if (array.name.starts_with(prefix)) found.push_back({array.name.substr(prefix.size()), array.values});
  }
  return found;
}

void save_number(SyncState& state, std::string name, std::uint64_t number) {
  Digits digits{};
  for (std::size_t i = digits.size(); i-- > 0; number >>= digit_bits)
    digits[i] = static_cast<float>(number % (1U << digit_bits));
  state.arrays.push_back({std::move(name), {digits.begin(), digits.end()}});
}

bool has_size_of_number(const SyncState::Array& array) {
  return array.values.size() == Digits().size();
}

void save_arrays(SyncState& state, std::span<const methods::StateArray> arrays, bool are_common) {
  for (const methods::StateArray& array : arrays)
    state.arrays.push_back({array.name, {array.values.begin(), array.values.end()}, are_common});
}

std::size_t max_queued_rounds(const Run& run) {
  const std::size_t result_bytes = Payload::size_for(run) * sizeof(float);
  return std::clamp<std::size_t>(run.options.max_queued_bytes / result_bytes, 4, 32);
}

void scale_momentum(const Run& run, float factor) {
  for (const Tensors::Entry& entry : run.optimizer.entries()) {
    // Steps are divided by a second moment, so they would become far too large if it shrank.
    if (entry.tensor.role != Tensors::Role::momentum) continue;
    run.optimizer.update(entry.range(), [factor](std::size_t, std::span<float> values) {
      for (float& value : values) value = factor == 0 ? 0 : value * factor;
    });
  }
}

void throw_divergence(const Run& run) {
  const bool is_own = !is_finite(run.parameters);
  const bool is_known = collectives::on_any_rank(run.world, is_own);
  collectives::agree_on_error(run.world, std::string(is_own || !is_known ? divergence : ""));
  throw Error(std::string(divergence));  // not reached, since at least one rank has passed a message
}

}  // namespace tutti::synchronizer
