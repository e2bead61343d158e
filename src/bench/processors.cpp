#include "bench/processors.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <thread>

#include "collectives/communicator/state.hpp"

namespace tutti::bench {
namespace {

/// Returns millions of operations per second. Each operation needs the result of the previous one, so neither
/// the caches, the width of the vectors nor a second hardware thread have much influence.
double compute_for(const base::Clock& clock, Seconds duration) {
  constexpr int operations_between_checks = 1 << 14;
  volatile std::uint64_t result = 1;
  const Seconds begin = clock.now();
  for (double operations = operations_between_checks;; operations += operations_between_checks) {
    std::uint64_t value = result;
    for (int i = 0; i < operations_between_checks; ++i) value = value * 6364136223846793005U + (value >> 32U);
    result = value;
    const Seconds elapsed = clock.now() - begin;
    if (elapsed >= duration) return 1e-6 * operations / elapsed.count();
  }
}

}  // namespace

std::vector<double> survey_processors(Rank nodes, Seconds budget, const MeasureSpeeds& measure) {
  constexpr int max_turns = 24;
  constexpr int max_turns_of_group = 5;
  constexpr double suspicious_share_of_speed = 0.85;
  // A CPU quota applies to periods of 100 ms, so a turn should span several of them.
  const Seconds duration = std::min(Seconds(0.25), budget / max_turns);
  const Rank groups = std::min<Rank>(nodes, 8);
  std::vector<double> speeds(static_cast<std::size_t>(nodes));
  int turns = 0;
  for (int pass = 0; pass < max_turns_of_group; ++pass) {
    const double limit = pass == 0 ? HUGE_VAL : suspicious_share_of_speed * std::ranges::max(speeds);
    for (Rank first = 0; first < groups && turns < max_turns; ++first) {
      std::vector<Rank> group;
      for (Rank node = first; node < nodes; node += groups) group.push_back(node);
      const auto speed_of = [&](Rank node) -> double& { return speeds[static_cast<std::size_t>(node)]; };
      if (std::ranges::none_of(group, [&](Rank node) { return speed_of(node) < limit; })) continue;
      const std::vector<double> measured = measure(group, duration);
      for (std::size_t i = 0; i < group.size(); ++i)
        speed_of(group[i]) = std::max(speed_of(group[i]), measured[i]);
      ++turns;
    }
  }
  return speeds;
}

std::vector<double> survey_processors(Communicator& world, const base::Clock& clock, Seconds budget) {
  const collectives::Topology& topology = collectives::state_of(world).topology();
  const Rank own_node = topology.node_of[static_cast<std::size_t>(world.rank())];
  return survey_processors(topology.nodes(), budget, [&](const std::vector<Rank>& nodes, Seconds duration) {
    std::vector<double> speeds(nodes.size(), HUGE_VAL);
    world.barrier();
    // The other ranks sleep, since a rank that waits in a call uses a processor.
    if (const auto place = std::ranges::find(nodes, own_node); place != nodes.end())
      speeds[static_cast<std::size_t>(place - nodes.begin())] = compute_for(clock, duration);
    else
      std::this_thread::sleep_for(duration);
    world.allreduce(speeds, Op::min, {.name = "speeds of processors"});
    return speeds;
  });
}

}  // namespace tutti::bench
