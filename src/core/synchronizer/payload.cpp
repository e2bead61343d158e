#include "synchronizer/payload.hpp"

#include <algorithm>
#include <utility>
#include <vector>

namespace tutti::synchronizer {

void Payload::seal(Control control, Rank ranks) const {
  if (!run_.options.reducer.stream) std::ranges::copy(control.values(), values_.last(Control::size).begin());
  if (run_.options.reducer.op != Op::average) return;
  const std::size_t shards = run_.options.reducer.shards;
  const auto divisor = shards > 0 ? static_cast<float>(shards) : static_cast<float>(ranks);
  run_.workspace().scale(values_.subspan(run_.parameters.size()), divisor);
}

Control Payload::control() const {
  Control control;
  std::ranges::copy(values_.last(Control::size), control.values().begin());
  return control;
}

void Payload::clear() const {
  run_.workspace().zero(values_);
}

void Payload::scale_for_own_step() const {
  if (run_.options.reducer.op != Op::sum) return;
  const float batch = run_.has_weighted_steps() || run_.batch_size.own == 0 ? 1 : run_.relative_batch();
  run_.workspace().scale(gradients(), static_cast<float>(run_.world.size()) / batch);
}

void Payload::scale_for_fraction(float fraction) const {
  if (fraction > 0) run_.workspace().divide(gradients(), static_cast<double>(fraction));
}

std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator,
                                               std::string_view codec, std::string_view algorithm) {
  std::vector<Reducer::Parameter> parameters;
  for (const Tensors::Entry& entry : run.parameters.entries())
    parameters.push_back({.name = entry.tensor.name,
                          .count = entry.tensor.count,
                          .compress = entry.tensor.compress,
                          .rows = entry.tensor.rows});
  // The last parameter is reduced first, which suits values that are known before backward.
  parameters.push_back({.name = "(totals)", .count = run.options.totals + Control::size, .compress = false});
  ReducerOptions options = run.options.reducer;
  options.codec = codec;
  options.algorithm = algorithm;
  return std::make_unique<Reducer>(communicator, std::move(parameters), options);
}

}  // namespace tutti::synchronizer
