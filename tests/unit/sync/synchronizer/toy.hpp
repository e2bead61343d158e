#pragma once

#include <algorithm>
#include <cmath>
#include <functional>
#include <string>
#include <vector>

#include "base/random.hpp"
#include "methods/policies/policy.hpp"
#include "support/catch.hpp"
#include "support/difference.hpp"
#include "support/local.hpp"
#include "support/methods.hpp"
#include "tutti/synchronizer.hpp"

/// A model of a program, for tests that use only the public API of the Synchronizer.
namespace tutti::toy {

using Values = std::vector<float>;
using Request = Synchronizer::Request;
using Role = Synchronizer::Role;

constexpr std::size_t matrix_size = 12 * 16;
constexpr std::size_t model_size = matrix_size + 37;
constexpr float rate = 0.1F;

/// The loss of a batch is |w - sample|² / 2. Samples are near 1, and differ by rank, batch and element.
inline float sample(Rank rank, std::uint64_t batch, std::size_t element) {
  const std::uint64_t bits = base::mix(base::mix(batch * 64 + static_cast<std::uint64_t>(rank)) + element);
  return 0.75F + static_cast<float>(bits % 1024) / 2048;
}

/// Turns a setting of local into plain periodic averaging, for tests that count how far the model has moved.
/// Other methods stay as they are.
inline std::string without_outer_momentum(std::string method) {
  return method.starts_with("local") ? method.replace(0, 5, "local:outer-momentum=0") : method;
}

/// One step of gradient descent without communication.
inline void descend(Values& w, Rank rank, std::uint64_t batch) {
  for (std::size_t i = 0; i < w.size(); ++i) w[i] -= rate * (w[i] - sample(rank, batch, i));
}

/// A matrix, an empty tensor and a vector, trained by SGD.
struct Program {
  Program(Communicator& ranks, const SyncOptions& options, float momentum_factor = 0)
      : world(ranks),
        momentum(momentum_factor),
        divisor(options.reducer.op == Op::sum ? static_cast<float>(ranks.size()) : 1),
        sync(ranks,
             {{.name = "matrix", .values = std::span(w).first(matrix_size), .rows = 12},
              {.name = "empty"},
              {.name = "bias", .values = std::span(w).subspan(matrix_size)},
              {.name = "velocity", .values = velocity, .role = Role::momentum}},
             options) {}

  void answer(const Request& request) {
    const std::span<float> g = sync.gradients();
    sync.set_learning_rate(rate);
    for (std::size_t i = 0; i < model_size; ++i) {
      if (request.wants_gradient) {
        g[i] = (w[i] - sample(world.rank(), request.batch, i)) / divisor;
      } else {
        velocity[i] = momentum * velocity[i] + g[i];
        w[i] -= rate * request.rate_factor * velocity[i];
      }
    }
    (request.wants_gradient ? gradients : updates) += 1;
  }

  void train(std::uint64_t until) {
    while (const auto request = sync.next(until)) answer(*request);
  }

  /// Computes this many gradients or until the run reaches `until`, and then merges those of the others.
  void train_batches(std::size_t batches, std::uint64_t until = Synchronizer::forever) {
    std::optional<Request> request = sync.next(until);
    for (; request && (!request->wants_gradient || batches-- > 0); request = sync.next(until))
      answer(*request);
    if (!request) return;
    while ((request = sync.next_without_data(until))) answer(*request);
  }

  Communicator& world;
  float momentum;
  float divisor;
  Values w = Values(model_size);
  Values velocity = Values(model_size);
  std::size_t gradients = 0;
  std::size_t updates = 0;
  Synchronizer sync;
};

inline LocalOptions local_options() {
  LocalOptions options{.background_thread = true};
  options.core.timeout = Seconds(30);
  return options;
}

/// Runs `body` on each rank, and returns what it has returned there.
template <class Body>
auto on_ranks(Rank ranks, const Body& body) {
  std::vector<std::invoke_result_t<Body, Communicator&>> results(static_cast<std::size_t>(ranks));
  run_local(ranks, local_options(),
            [&](Communicator& world) { results[static_cast<std::size_t>(world.rank())] = body(world); });
  return results;
}

/// Returns the model of each rank after some steps and finish().
inline std::vector<Values> trained(Rank ranks, const SyncOptions& options, std::uint64_t steps,
                                   float momentum = 0) {
  return on_ranks(ranks, [&](Communicator& world) {
    Program program(world, options, momentum);
    program.train(steps);
    program.sync.finish();
    return program.w;
  });
}

inline bool all_equal(const std::vector<Values>& models) {
  return std::ranges::count(models, models.front()) == std::ssize(models);
}

/// Whether all ranks have the same model, and it is near the mean of the samples.
inline bool has_learned(const std::vector<Values>& models) {
  return all_equal(models) && largest_difference(models.front(), Values(model_size, 1)) < 0.3F;
}

/// The methods that a program can use.
inline std::vector<methods::Method> offered_methods() {
  std::vector<methods::Method> offered;
  for (const methods::Method& method : methods::all_methods()) {
    if (methods::why_only_built_in(phases_of(method.name)).empty()) offered.push_back(method);
  }
  return offered;
}

/// Those methods with their default options, and further settings that take other code paths.
inline std::vector<SyncOptions> all_settings(std::uint64_t steps) {
  std::vector<SyncOptions> all;
  const auto add = [&](std::string_view method, const char* codec = "") {
    all.push_back({.method = std::string(method), .steps = steps, .reducer = {.codec = codec}});
  };
  for (const methods::Method& method : offered_methods()) {
    for (const std::string& spec : specs_of(method)) add(spec);
    if (methods::why_no_codec(phases_of(method.name)).empty()) add(method.name, "int4");
  }
  for (const char* method : {"local:period=4:delay=4", "local:period=7:fragments=2:delay=1",
                             "local:period=3:delay=1:replica=node"})
    add(method, "int4");
  return all;
}

}  // namespace tutti::toy
