// Fits a vector to noisy samples around 1 with next(), which also runs the methods of papers that
// do not wait for slow ranks. For bsp, local and auto, train.cpp has the simpler loop. For example:
//   mpirun -n 4 synchronizer backup int4
#include <cstdio>
#include <random>
#include <tutti/tutti.hpp>
#include <vector>

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  std::vector<float> w(1000);
  tutti::Synchronizer sync(
      session.world(), {{.name = "w", .values = w}},
      {.method = argc > 1 ? argv[1] : "bsp", .steps = 200, .reducer = {.codec = argc > 2 ? argv[2] : ""}});
  std::mt19937 random(static_cast<unsigned>(session.world().rank()));
  std::normal_distribution<float> sample(1, 0.1F);
  while (const auto request = sync.next(200)) {  // until the run has completed 200 steps
    const std::span<float> g = sync.gradient(0);
    for (std::size_t i = 0; i < w.size(); ++i) {
      if (request->wants_gradient)
        g[i] = w[i] - sample(random);  // your forward and backward pass
      else
        w[i] -= 0.1F * request->rate_factor * g[i];  // the optimizer
    }
  }
  sync.finish();  // now all ranks have the same model
  if (session.world().rank() == 0) std::printf("w[0] = %.9g\n", static_cast<double>(w[0]));
}
