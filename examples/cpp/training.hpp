// Connects the network of network.hpp to a Synchronizer. These two functions are the same for every method
// and codec, with checkpoints, and in an elastic run.
#pragma once

#include <string>
#include <tutti/tutti.hpp>
#include <vector>

#include "network.hpp"

inline std::vector<tutti::Synchronizer::Tensor> tensors_of(Network& network) {
  std::vector<tutti::Synchronizer::Tensor> tensors;
  for (Layer& layer : network.layers)
    tensors.push_back(
        {.name = std::to_string(tensors.size()), .values = layer.weights, .gradient = layer.gradient});
  for (Layer& layer : network.layers)
    tensors.push_back(
        {.name = "velocity", .values = layer.velocity, .role = tutti::Synchronizer::Role::momentum});
  return tensors;
}

inline void train(Network& network, tutti::Synchronizer& sync, std::uint64_t until) {
  while (const auto step = sync.begin(until)) {
    network.backward(step->batch, step->rank, step->ranks, [&](std::size_t layer) { sync.ready(layer); });
    if (const auto update = sync.reduce()) network.update(0.02F * update->rate_factor);
  }
}
