#include "compressed_gradients.hpp"

#include <ATen/ATen.h>

#include <algorithm>

#include "checks.hpp"
#include "collectives.hpp"

namespace tutti::pytorch {

CompressedGradients::CompressedGradients(c10::intrusive_ptr<Backend> backend,
                                         const std::vector<Parameter>& parameters, const std::string& codec)
    : backend_(std::move(backend)), parameters_(parameters) {
  std::vector<Reducer::Parameter> all;
  for (const auto& [name, count, rows] : parameters)
    all.push_back({.name = name, .count = count, .rows = rows});
  run("compress", [&](Connection& group) {
    shared_->reducer =
        group.reducers.emplace(group.reducers.end(), group, std::move(all), ReducerOptions{.codec = codec});
  });
}

CompressedGradients::~CompressedGradients() {
  // An operation of the group may be running, and only one thread at a time may use its communicator.
  try {
    // No timeout: if this cleanup expired in the queue, the whole group would fail needlessly.
    backend_->start({.type = c10d::OpType::UNKNOWN,
                     .title = "destroy_reducer",
                     .inputs = {},
                     .outputs = {},
                     .timeout = {}},
                    [shared = shared_](Connection& group) { group.reducers.erase(shared->reducer); });
  } catch (const c10::DistBackendError&) {  // NOLINT(bugprone-empty-catch)
    // The group is closed and has destroyed the reducer, or it belongs to the parent process.
  }
}

void CompressedGradients::run(const char* title, std::function<void(Connection&)> body) {
  backend_
      ->start({.type = c10d::OpType::UNKNOWN, .title = title, .inputs = {}, .outputs = {}, .is_async = false},
              std::move(body))
      ->wait();
}

Backend::Handle CompressedGradients::add(const std::vector<std::size_t>& parameters, const Tensors& gradients,
                                         bool is_last) {
  require_length("compress", gradients.size(), parameters.size(), "gradients, one for each parameter");
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    TORCH_CHECK_VALUE(parameters[i] < parameters_.size(), "compress: there is no parameter ", parameters[i],
                      "; the model has ", parameters_.size());
    const auto& [name, count, rows] = parameters_[parameters[i]];
    const at::Tensor& gradient = gradients[i];
    require_readable("compress", gradient);
    TORCH_CHECK_VALUE(gradient.scalar_type() == at::kFloat && std::cmp_equal(gradient.numel(), count) &&
                          gradient.is_non_overlapping_and_dense() && !gradient.is_neg(),
                      "compress: the gradient of ", name, " must be ", count,
                      " values of type Float without gaps, but has the type ", gradient.scalar_type(),
                      ", the shape ", gradient.sizes(), " and the strides ", gradient.strides(),
                      "; do not change the model after compress()");
  }
  return backend_->start({c10d::OpType::ALLREDUCE, "compressed_all_reduce", gradients, gradients},
                         [shared = shared_, parameters, gradients, is_last](Communicator&) {
                           std::vector<Reducer::Source> sources;
                           for (std::size_t i = 0; i < parameters.size(); ++i) {
                             sources.push_back({parameters[i], gradients.at(i).const_data_ptr<float>()});
                             shared->added.emplace_back(parameters[i], gradients[i]);
                           }
                           shared->reducer->pack(sources);
                           if (!is_last) return;
                           const auto added = std::exchange(shared->added, {});  // also if finish() throws
                           shared->reducer->finish();
                           std::vector<Reducer::Target> targets;
                           for (const auto& [parameter, gradient] : added)
                             targets.push_back({parameter, gradient.data_ptr<float>()});
                           shared->reducer->unpack(targets);
                         });
}

CompressedGradients::State CompressedGradients::save() {
  ReducerState state;
  run("save_reducer", [&](Communicator&) { state = shared_->reducer->save(); });
  std::vector<std::pair<std::string, at::Tensor>> arrays;
  for (const ReducerState::Array& array : state.arrays) {
    const at::Tensor values = at::empty(static_cast<std::int64_t>(array.values.size()), at::kFloat);
    std::ranges::copy(array.values, values.data_ptr<float>());
    arrays.emplace_back(array.name, values);
  }
  return {state.step, state.ranks, std::move(arrays), state.checksum};
}

void CompressedGradients::restore(const State& state) {
  ReducerState restored{
      .step = std::get<0>(state), .ranks = std::get<1>(state), .arrays = {}, .checksum = std::get<3>(state)};
  for (const auto& [name, tensor] : std::get<2>(state)) {
    require_readable("load_state_dict", tensor);
    const at::Tensor values = plain(tensor);
    const auto* first = values.const_data_ptr<float>();
    restored.arrays.push_back({.name = name, .values = {first, first + values.numel()}});
  }
  run("restore_reducer", [&](Communicator&) { shared_->reducer->restore(restored); });
}

}  // namespace tutti::pytorch
