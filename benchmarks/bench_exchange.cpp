// Times an exchange of gradients after a pause, as in local SGD. benchmarks/long-link runs it.
// Usage, on each rank: bench_exchange CODEC VALUES REPEATS
// Prints the mean seconds of the slowest rank. A median would hide the exchanges that lose a packet.
#include <fmt/format.h>

#include <string>
#include <thread>

#include "base/clock.hpp"
#include "tutti/reducer.hpp"
#include "tutti/session.hpp"

using namespace tutti;

int main(int argc, char** argv) {
  if (argc != 4) {
    fmt::print(stderr, "usage: bench_exchange CODEC VALUES REPEATS\n");
    return 2;
  }
  constexpr Seconds pause{0.8};  // long enough for TCP to start slowly again
  constexpr int warm_ups = 4;    // these open the connections
  const int repeats = std::stoi(argv[3]);
  Session session;
  Communicator& world = session.world();
  Reducer reducer(world, {{.name = "w", .count = std::stoul(argv[2])}}, {.codec = argv[1]});
  const base::SteadyClock clock;
  double mean = 0;
  for (int i = -warm_ups; i < repeats; ++i) {
    world.barrier();
    std::this_thread::sleep_for(pause);
    const Seconds begin = clock.now();
    reducer.ready(0);
    reducer.finish();
    if (i >= 0) mean += (clock.now() - begin).count() / repeats;
  }
  world.allreduce(mean, Op::max);
  if (world.rank() == 0) fmt::print("{:.3f}\n", mean);
  return 0;
}
