#pragma once

#include "unit/sync/synchronizer/toy.hpp"

namespace tutti::toy {

/// The model of Program, in a trainer that has its own gradient buffer and its own loop.
struct Trainer {
  /// `group` is a communicator or a membership.
  template <class Group>
  Trainer(Group& group, const SyncOptions& options) : sync(group, tensors(), options) {}

  Trainer(Membership& members, Communicator& site, const SyncOptions& options)
      : sync(members, site, tensors(), options) {}

  std::vector<Synchronizer::Tensor> tensors() {
    const auto matrix = [](Values& all) { return std::span(all).first(matrix_size); };
    const auto bias = [](Values& all) { return std::span(all).subspan(matrix_size); };
    return {{.name = "matrix", .values = matrix(w), .gradient = matrix(g), .rows = 12},
            {.name = "empty"},
            {.name = "bias", .values = bias(w), .gradient = bias(g)},
            {.name = "velocity", .values = velocity, .role = Role::momentum},
            {.name = "last batch", .values = last_batch, .role = Role::statistic}};
  }

  void backward(const Request& step) {
    for (std::size_t i = 0; i < model_size; ++i) g[i] = w[i] - sample(step.rank, step.batch, i);
    last_batch[0] = static_cast<float>(step.batch) + static_cast<float>(step.rank);
  }

  void update(const Request& request) {
    for (std::size_t i = 0; i < model_size; ++i) {
      velocity[i] = momentum * velocity[i] + g[i];
      w[i] -= rate * request.rate_factor * velocity[i];
    }
  }

  /// Returns false if begin() has returned nothing.
  bool take_step(std::uint64_t until = Synchronizer::forever) {
    const std::optional<Request> step = sync.begin(until);
    if (!step) return false;
    backward(*step);
    sync.ready(2);
    if (const auto request = sync.reduce()) update(*request);
    return true;
  }

  Trainer& train(std::uint64_t until) {
    while (take_step(until)) {
    }
    return *this;
  }

  Values finish() {
    sync.finish();
    return w;
  }

  static constexpr float momentum = 0.5F;
  Values w = Values(model_size);
  Values g = Values(model_size);
  Values velocity = Values(model_size);
  Values last_batch = Values(1);
  Synchronizer sync;
};

}  // namespace tutti::toy
