// Tests a Synchronizer whose parameters and gradients are on a GPU. It must do what one on the host does.
#include "tutti/synchronizer.hpp"

#include <numeric>

#include "support/catch.hpp"
#include "unit/cuda/device_array.hpp"
#include "unit/cuda/reducer_runs.hpp"

using namespace tutti;
using fakes::DeviceArray;
using fakes::expect;

namespace {

constexpr std::size_t model_size = 600;

/// Takes the steps of a model whose gradient is its distance from random targets, and returns its parameters.
/// With `on_gpu`, they are in that array.
std::vector<float> train_toy(Communicator& world, SyncOptions options, DeviceArray<float>* on_gpu) {
  std::vector<float> on_host = reducer_runs::values_of(1, world.rank(), 99, 0, model_size);
  const std::span<float> model = on_gpu != nullptr ? on_gpu->span() : on_host;
  const auto read = [&](std::span<const float> from) {
    return on_gpu != nullptr ? on_gpu->read(from) : std::vector(from.begin(), from.end());
  };
  const auto write = [&](std::span<float> to, const std::vector<float>& from) {
    on_gpu != nullptr ? on_gpu->copy(to.data(), from)
                      : static_cast<void>(std::ranges::copy(from, to.begin()));
  };
  if (on_gpu != nullptr) options.reducer.stream = on_gpu->stream();
  write(model, on_host);
  Synchronizer sync(
      world,
      {{.name = "a", .values = model.first(400), .rows = 20}, {.name = "b", .values = model.last(200)}},
      options);
  while (const auto request = sync.next(6)) {
    std::vector<float> values = read(model);
    const std::vector<float> other =
        request->wants_gradient ? reducer_runs::values_of(1, world.rank(), request->batch, 0, model_size)
                                : read(sync.gradients());
    for (std::size_t i = 0; i < model_size; ++i)
      values[i] -= (request->wants_gradient ? 1.0F : 0.125F) * other[i];
    write(request->wants_gradient ? sync.gradients() : model, values);
    if (request->wants_gradient) sync.ready(1);
  }
  sync.finish();
  return read(model);
}

}  // namespace

TEST_CASE("a Synchronizer gives parameters on GPUs the bits of those on the host") {
  const SyncOptions all[] = {{.method = "bsp"},
                             {.method = "bsp", .reducer = {.codec = "int8"}},
                             {.method = "local:period=2"},
                             {.method = "local:period=2", .reducer = {.op = Op::sum}},
                             {.method = "local:period=2:fragments=2:delay=1", .reducer = {.codec = "int4"}},
                             {.method = "selsync"},
                             {.method = "easgd:period=2"},
                             {.method = "gossip:wait=on"}};
  for (SyncOptions options : all) {
    INFO(options.method << " " << options.reducer.codec);
    options.reducer.order = Order::canonical;
    fakes::Setup setup(3, true, 1);
    run_local(3, setup.options, [&](Communicator& world) {
      DeviceArray<float> model(setup, world, std::vector(model_size, 0.0F));
      expect(train_toy(world, options, &model) == train_toy(world, options, nullptr), "other bits");
    });
  }
}

TEST_CASE("methods that do not wait for slow ranks train parameters on GPUs") {
  for (const char* const method : {"backup:backup=1", "async", "gossip"}) {
    INFO(method);
    fakes::Setup setup(3, true, 1);
    setup.options.background_thread = true;
    run_local(3, setup.options, [&](Communicator& world) {
      DeviceArray<float> model(setup, world, std::vector(model_size, 0.0F));
      const std::vector<float> trained = train_toy(world, {.method = method}, &model);
      std::vector<float> of_rank_0 = trained;
      world.broadcast(of_rank_0, 0);
      expect(trained == of_rank_0, "the replicas differ");
      // Each step takes an eighth off what is left of the first model, so its projection shrinks.
      const std::vector<float> first = reducer_runs::values_of(1, 0, 99, 0, model_size);
      const double left = std::inner_product(first.begin(), first.end(), trained.begin(), 0.0) / model_size;
      expect(left > 0 && left < 0.85, "{} of the first model is left", left);
    });
    for (Rank rank = 0; rank < 3; ++rank) CHECK(setup.device(rank).contexts() == std::set{rank});
  }
}

TEST_CASE("a Synchronizer never asks for a step with the sums of a failed call") {
  fakes::Setup setup(2, true, 1, {.hang_at = 5});  // after the set-up, each step has one allreduce
  run_local(2, setup.options, [&](Communicator& world) {
    DeviceArray<float> model(setup, world, std::vector(model_size, 0.0F));
    Synchronizer sync(world, {{.name = "w", .values = model.span()}},
                      {.reducer = {.stream = model.stream()}});
    std::uint64_t updates = 0;
    try {
      while (const auto request = sync.next()) {
        updates += request->wants_gradient ? 0 : 1;
        if (updates == 3 && request->wants_gradient) world.set_timeout(0.2);
      }
      expect(false, "no timeout");
    } catch (const TimeoutError&) {
      expect(updates == 3 && sync.save().integer("step") == 3 &&
                 sync.save().for_rank(world.rank()).integer("updates") == 3,
             "{} updates", updates);
    }
  });
}
