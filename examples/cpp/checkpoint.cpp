// Trains with local SGD and momentum, and saves every 100 steps. The same command continues the run:
//   mpirun -n 4 checkpoint FOLDER 400
#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <filesystem>
#include <string>
#include <tutti/tutti.hpp>
#include <vector>

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  if (argc != 3) return std::puts("usage: checkpoint FOLDER STEPS"), 2;
  const tutti::Rank rank = session.world().rank();
  const std::string folder = argv[1];
  const std::uint64_t steps = std::stoul(argv[2]);

  std::vector<float> w(1000);
  std::vector<float> velocity(w.size());
  tutti::Synchronizer sync(
      session.world(),
      {{.name = "w", .values = w},
       {.name = "velocity", .values = velocity, .role = tutti::Synchronizer::Role::momentum}},
      {.method = "local:period=8+int4"});

  const auto train_until = [&](std::uint64_t until) {
    while (const auto request = sync.next(until)) {
      const std::span<float> g = sync.gradient(0);
      const float sample = 1 + std::sin(static_cast<float>(request->batch) + static_cast<float>(rank));
      for (std::size_t i = 0; i < w.size(); ++i) {
        if (request->wants_gradient) {
          g[i] = w[i] - sample;
        } else {
          velocity[i] = 0.9F * velocity[i] + g[i];
          w[i] -= 0.01F * request->rate_factor * velocity[i];
        }
      }
    }
  };

  std::filesystem::create_directories(folder);
  const auto file = [&](std::uint64_t step) {
    return folder + "/step-" + std::to_string(step) + "-rank-" + std::to_string(rank) + ".safetensors";
  };
  std::uint64_t last = 0;
  for (std::uint64_t step = 100; step <= steps; step += 100)
    if (std::filesystem::exists(file(step))) last = step;
  session.world().allreduce(last, tutti::Op::min);  // a job may be killed when only some ranks have saved
  if (last > 0) {
    const tutti::State saved = tutti::State::load(file(last));
    std::ranges::copy(saved.array<float>("w"), w.begin());
    std::ranges::copy(saved.array<float>("velocity"), velocity.begin());
    sync.restore(saved.part("sync/"));
  }
  while (sync.step() < steps) {
    train_until(std::min(sync.step() + 100, steps));  // the training loop, for up to 100 steps
    tutti::State state;
    state.add("sync/", sync.save());
    state.set_array("w", w);
    state.set_array("velocity", velocity);
    state.save(file(sync.step()));
  }
  sync.finish();
  if (rank == 0) std::printf("w[0] = %.9g\n", static_cast<double>(w[0]));
}
