// Adds a codec with 3 bits for each value, and trains with it by any synchronization method, for example:
//   mpirun -n 4 own_codec local:period=8:fragments=2
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <tutti/tutti.hpp>
#include <vector>

// The integers from -3 to 3, times one scale for each block.
struct Int3 {
  static constexpr unsigned bits = 3;
  static constexpr float largest = 3;

  static std::uint8_t nearest(float x) { return static_cast<std::uint8_t>(std::lround(x) + 3); }

  static float value(std::uint8_t code) { return static_cast<float>(code - 3); }
};

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  tutti::register_codec({.name = "int3", .make = tutti::ScalarBlockCodec<Int3>::make});  // on every rank

  std::vector<float> w(1000);
  tutti::Synchronizer sync(session.world(), {{.name = "w", .values = w}},
                           {.method = argc > 1 ? argv[1] : "bsp", .reducer = {.codec = "int3:block=128"}});
  const auto target = [](std::size_t i) { return std::sin(static_cast<float>(i)); };
  while (const auto request = sync.next(400)) {
    const std::span<float> g = sync.gradient(0);
    for (std::size_t i = 0; i < w.size(); ++i) {
      if (request->wants_gradient)
        g[i] = w[i] - target(i);
      else
        w[i] -= 0.05F * request->rate_factor * g[i];
    }
  }
  sync.finish();

  float error = 0;
  for (std::size_t i = 0; i < w.size(); ++i) error = std::fmax(error, std::abs(w[i] - target(i)));
  if (session.world().rank() == 0) std::printf("largest error: %.3f\n", static_cast<double>(error));
}
