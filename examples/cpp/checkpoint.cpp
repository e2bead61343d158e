// Trains with local SGD, and saves a checkpoint every 100 steps. The same command continues the run, on any
// number of ranks:
//   mpirun -n 4 checkpoint DIRECTORY 1000
#include <algorithm>
#include <cstdio>

#include "training.hpp"

int main(int argc, char* argv[]) {
  try {
    tutti::Session session(&argc, &argv);
    if (argc != 3) return std::puts("usage: checkpoint DIRECTORY STEPS"), 2;
    const std::string directory = argv[1];
    const std::uint64_t steps = std::stoul(argv[2]);
    Network network;

    tutti::Synchronizer sync(session.world(), tensors_of(network), {.method = "local:period=8+int4"});
    sync.resume(directory);
    while (sync.step() < steps && !sync.is_stopped()) {
      train(network, sync, std::min(sync.step() + 100, steps));
      sync.checkpoint(directory);
    }
    sync.finish();

    if (session.world().rank() == 0) std::printf("test loss %.5f\n", network.test_loss());
  } catch (const std::exception& error) {
    std::fprintf(stderr, "error: %s\n", error.what());
    return 1;
  }
}
