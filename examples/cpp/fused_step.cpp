// Trains a model whose backward pass updates each weight at once, and stores no gradient, for example:
//   mpirun -n 4 fused_step local:period=8+int4
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <random>
#include <tutti/tutti.hpp>
#include <vector>

// Stands for forward, backward and SGD in one function. It fits a line to samples of y = 3 x + 2.
static void train_on_batch(std::vector<float>& w, std::uint64_t batch, tutti::Rank rank, float rate) {
  std::seed_seq seed{batch, static_cast<std::uint64_t>(rank)};
  std::mt19937 random(seed);
  const float x = std::uniform_real_distribution<float>(-1, 1)(random);
  const float error = w[0] * x + w[1] - (3 * x + 2);
  w[1] -= rate * error;
  w[0] -= rate * error * x;
}

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  const char* method = argc > 1 ? argv[1] : "local";
  const tutti::Rank rank = session.world().rank();
  std::vector<float> w(2);
  tutti::Synchronizer sync(session.world(), {{.name = "w", .values = w}}, {.method = method});

  while (const auto step = sync.begin(400)) {
    if (step->shares_gradient) return std::puts("this method needs the gradients"), 2;
    if (const auto update = sync.reduce())
      train_on_batch(w, step->batch, step->rank, 0.1F * update->rate_factor);
  }
  sync.finish();

  if (rank == 0) std::printf("y = %.2f x + %.2f\n", static_cast<double>(w[0]), static_cast<double>(w[1]));
  return std::abs(w[0] - 3) < 0.1F && std::abs(w[1] - 2) < 0.1F ? 0 : 1;
}
