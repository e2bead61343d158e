// Trains parameters that are stored as bf16, with bsp, local or auto, for example:
//   mpirun -n 4 bf16 local:period=8+int4
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <tutti/tutti.hpp>
#include <vector>

static float to_float(tutti::bfloat16 x) {
  return std::bit_cast<float>(static_cast<std::uint32_t>(x.bits) << 16);
}

// Rounds a finite number to the nearest.
static tutti::bfloat16 to_bf16(float x) {
  return {static_cast<std::uint16_t>((std::bit_cast<std::uint32_t>(x) + 0x8000) >> 16)};
}

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  const char* method = argc > 1 ? argv[1] : "bsp";
  const auto rank = static_cast<float>(session.world().rank());
  const auto ranks = static_cast<float>(session.world().size());
  const float target = (2 * rank + 1) / ranks;  // differs between the ranks; the mean is 1

  std::vector<tutti::bfloat16> w(1000);
  std::vector<tutti::bfloat16> g(1000);
  tutti::Synchronizer sync(session.world(), {{.name = "w", .values = w, .gradient = g}}, {.method = method});
  while (sync.begin(200)) {
    for (std::size_t i = 0; i < w.size(); ++i) g[i] = to_bf16(to_float(w[i]) - target);
    if (const auto update = sync.reduce()) {
      for (std::size_t i = 0; i < w.size(); ++i)
        w[i] = to_bf16(to_float(w[i]) - 0.1F * update->rate_factor * to_float(g[i]));
    }
  }
  sync.finish();

  if (session.world().rank() == 0) std::printf("w[0] = %.2f\n", static_cast<double>(to_float(w[0])));
  return std::abs(to_float(w[0]) - 1) < 0.1F ? 0 : 1;
}
