// Trains in an elastic run, which goes on while processes die and join. Start each process by itself:
//   elastic DIRECTORY 20000 & elastic DIRECTORY 20000
#include <algorithm>
#include <cstdio>

#include "training.hpp"

int main(int argc, char* argv[]) {
  try {
    if (argc != 3) return std::puts("usage: elastic DIRECTORY STEPS"), 2;
    const std::string directory = argv[1];
    const std::uint64_t steps = std::stoul(argv[2]);
    Network network;

    tutti::Membership members(tutti::open_store(directory + "/members"), {.expected_ranks = 2});
    tutti::Synchronizer sync(members, tensors_of(network), {.method = "local:period=8+int4", .steps = steps});
    sync.resume(directory);
    while (sync.step() < steps && !sync.is_stopped()) {
      train(network, sync, std::min(sync.step() + 1000, steps));
      sync.checkpoint(directory);
    }
    sync.finish();

    std::printf("test loss %.5f\n", network.test_loss());
  } catch (const std::exception& error) {
    std::fprintf(stderr, "error: %s\n", error.what());
    return 1;
  }
}
