// Times the communication that a backward pass does not hide, for a trainer with its own gradient buffers:
// with begin(), ready() and reduce() of a Synchronizer, and with pack() and unpack() of a Reducer, in turns.
// Usage, on each rank: bench_loop CODEC TENSORS VALUES_PER_TENSOR BACKWARD_MS   (CODEC may be "")
// Prints the medians of the slowest rank. The backward pass sleeps, as a host does while its GPU computes.
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <string>
#include <thread>
#include <vector>

#include "tutti/tutti.hpp"

using namespace tutti;
using Clock = std::chrono::steady_clock;
using Milliseconds = std::chrono::duration<double, std::milli>;

int main(int argc, char** argv) {
  if (argc != 5) {
    fmt::print(stderr, "usage: bench_loop CODEC TENSORS VALUES_PER_TENSOR BACKWARD_MS\n");
    return 2;
  }
  constexpr int warm_ups = 5;
  constexpr int repeats = 41;
  const std::size_t count = std::stoul(argv[2]);
  const Milliseconds backward(std::stod(argv[4]));
  Session session;
  Communicator& world = session.world();
  std::vector weights(count, std::vector<float>(std::stoul(argv[3])));
  std::vector gradients(count, std::vector<float>(weights[0].size(), 1));
  std::vector<Synchronizer::Tensor> tensors;
  std::vector<Reducer::Parameter> parameters;
  std::vector<Reducer::Target> targets;
  for (std::size_t i = 0; i < count; ++i) {
    tensors.push_back({.name = std::to_string(i), .values = weights[i], .gradient = gradients[i]});
    parameters.push_back({.name = std::to_string(i), .count = weights[i].size()});
    targets.push_back({i, gradients[i].data()});
  }
  Communicator other = world.split(0, world.rank());
  Reducer reducer(other, parameters, {.codec = argv[1]});
  Synchronizer sync(world, tensors, {.reducer = {.codec = argv[1]}});

  // Returns what a step takes beyond the sleeps of its backward pass.
  const auto exposed = [&](const auto& begin, const auto& ready, const auto& end) {
    world.barrier();
    const Clock::time_point start = Clock::now();
    Milliseconds slept(0);
    begin();
    for (std::size_t i = count; i-- > 0;) {
      const Clock::time_point before = Clock::now();
      std::this_thread::sleep_for(backward / count);
      slept += Clock::now() - before;
      ready(i);
    }
    end();
    double time = Milliseconds(Clock::now() - start - slept).count();
    world.allreduce(time, Op::max);
    return time;
  };
  std::array<std::vector<double>, 2> times;
  for (int step = -warm_ups; step < repeats; ++step) {
    const std::array turn{
        exposed([&] { sync.begin(); }, [&](std::size_t i) { sync.ready(i); }, [&] { sync.reduce(); }),
        exposed([] {},
                [&](std::size_t i) {
                  reducer.pack(std::array{Reducer::Source{i, gradients[i].data()}});
                },
                [&] { reducer.finish(), reducer.unpack(targets); })};
    for (std::size_t i = 0; i < turn.size() && step >= 0; ++i) times[i].push_back(turn[i]);
  }
  sync.finish();
  for (std::vector<double>& each : times) std::ranges::sort(each);
  const double plain = times[0][repeats / 2];
  const double packed = times[1][repeats / 2];
  if (world.rank() == 0)
    fmt::print("Synchronizer {:.2f} ms, Reducer {:.2f} ms, ratio {:.2f}\n", plain, packed, plain / packed);
  return 0;
}
