// Fits y = 3 x + 2 with gradient accumulation, on ranks that have different numbers of batches in an epoch:
//   mpirun -n 3 epochs bsp
#include <cstdio>
#include <random>
#include <tutti/tutti.hpp>
#include <vector>

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  tutti::Communicator& world = session.world();
  std::vector<float> weights(2);
  std::vector<float> gradient(2);
  tutti::Synchronizer sync(world, {{.name = "line", .values = weights, .gradient = gradient}},
                           {.method = argc > 1 ? argv[1] : "bsp"});

  std::mt19937 random(static_cast<unsigned>(world.rank()));
  const auto add_gradient = [&](float scale) {
    const float x = std::uniform_real_distribution<float>(-1, 1)(random);
    const float error = weights[0] * x + weights[1] - (3 * x + 2);
    gradient[0] += scale * error * x;
    gradient[1] += scale * error;
  };
  const auto optimizer_step = [&](float rate_factor) {
    for (std::size_t i = 0; i < weights.size(); ++i) weights[i] -= 0.5F * rate_factor * gradient[i];
  };
  const auto train_step = [&] {
    sync.begin();
    gradient.assign(gradient.size(), 0);
    for (int pass = 0; pass < 4; ++pass) add_gradient(1.0F / 4);  // no communication
    if (const auto update = sync.reduce()) optimizer_step(update->rate_factor);
  };

  const int batches = world.rank() == 2 ? 11 : 10;
  for (int epoch = 0; epoch < 10; ++epoch) {
    for (int batch = 0; batch < batches; ++batch) train_step();
    while (const auto update = sync.next_without_data()) optimizer_step(update->rate_factor);
  }
  sync.finish();

  if (world.rank() == 0) {
    std::printf("y = %.2f x + %.2f after %d steps\n", static_cast<double>(weights[0]),
                static_cast<double>(weights[1]), static_cast<int>(sync.step()));
  }
}
