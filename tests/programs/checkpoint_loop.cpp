// The loop of the C++ guide, for requeues_test.py. It prints the lines of `tutti train` that this test reads.
//   checkpoint_loop METHOD STEPS INTERVAL
#include <algorithm>
#include <bit>
#include <cinttypes>
#include <cstdint>
#include <cstdio>
#include <string>
#include <tutti/tutti.hpp>
#include <vector>

namespace {

int train(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  if (argc != 4) return 2;
  const std::uint64_t steps = std::stoul(argv[2]);
  const std::uint64_t interval = std::stoul(argv[3]);
  const bool prints = session.world().rank() == 0;
  std::vector<float> weights(1000);
  std::vector<float> gradient(weights.size());
  tutti::Synchronizer sync(session.world(), {{.name = "w", .values = weights, .gradient = gradient}},
                           {.method = argv[1]});
  sync.resume("run");
  if (prints)
    std::fprintf(stderr, "training a loop on %d ranks: continuing after step %" PRIu64 "\n",
                 session.world().size(), sync.step());
  while (sync.step() < steps) {
    const std::uint64_t until = std::min(sync.step() + interval, steps);
    while (const auto step = sync.begin(until)) {
      for (std::size_t i = 0; i < weights.size(); ++i)
        gradient[i] = weights[i] -
                      static_cast<float>((i + step->batch * 7 + static_cast<std::size_t>(step->rank)) % 13);
      if (!sync.reduce()) continue;
      for (std::size_t i = 0; i < weights.size(); ++i) weights[i] -= 0.01F * gradient[i];
    }
    sync.checkpoint("run");
  }
  sync.finish();
  std::uint64_t hash = 0;
  for (const float weight : weights) hash = hash * 1000003 + std::bit_cast<std::uint32_t>(weight);
  if (prints) std::printf("hash %016" PRIx64 "\n", hash);

  return 0;
}

}  // namespace

int main(int argc, char* argv[]) {
  try {
    return train(argc, argv);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "error: %s\n", error.what());
    return 1;
  }
}
