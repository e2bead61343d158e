#include "methods/policies/pace.hpp"

#include <algorithm>
#include <cmath>
#include <string>
#include <string_view>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "base/named_options.hpp"

namespace tutti::methods {
namespace {

/// Returns how many of the first `steps` steps a rank takes. The small term makes 10 × 0.7 count as 7.
double steps_taken(double pace, std::uint64_t steps) {
  return std::floor(static_cast<double>(steps) * pace + 1e-9);
}

/// Simulates the fastest rank and a straggler, with exchanges that take no time. Returns the average step
/// time of the fastest rank, which is 1 if that rank never waits.
double time_per_step(double pace, double slowness, const ExchangeSchedule& schedule) {
  double fast = 0;  // the clocks of both ranks
  double slow = 0;
  std::uint64_t step = 0;
  const auto run_to = [&](std::uint64_t last) {
    fast += static_cast<double>(last - step);
    slow += slowness * (steps_taken(pace, last) - steps_taken(pace, step));
    step = last;
  };
  constexpr std::uint64_t min_exchanges = 64;
  constexpr double min_own_steps = 8;
  for (std::uint64_t exchange = 1; exchange <= min_exchanges || steps_taken(pace, step) < min_own_steps;
       ++exchange) {
    run_to(base::ceil_div(exchange * schedule.period, schedule.fragments));
    const double arrival = std::max(fast, slow);
    run_to(step + schedule.delay);
    fast = std::max(fast, arrival);
    slow = std::max(slow, arrival);
  }
  return fast / static_cast<double>(step);
}

}  // namespace

Pace pace_from(OptionParser& options, Rank rank, Rank ranks) {
  const std::string text = options.text("pace", "1",
                                        "Fraction of the steps that each rank takes, such as 1,1,0.2, or "
                                        "auto to follow the measured step times");
  if (text == "auto") return {.is_uneven = true, .follows_speed = true};
  constexpr double min_pace = 1e-3;
  std::vector<double> paces;
  for (std::size_t begin = 0, end = 0; begin <= text.size(); begin = end + 1) {
    end = std::min(text.find(',', begin), text.size());
    double& pace = paces.emplace_back();
    base::require(
        base::read_number(std::string_view(text).substr(begin, end - begin), pace) && pace >= min_pace &&
            pace <= 1,
        "local SGD: pace='{}': expected auto, or a number from {} to 1 for each rank, such as 1,1,0.2", text,
        min_pace);
  }
  const std::size_t listed = paces.size();
  const bool is_uneven = std::ranges::min(paces) < 1;
  paces.resize(static_cast<std::size_t>(ranks), 1);
  return {.own = paces[static_cast<std::size_t>(rank)] / std::ranges::max(paces),
          .listed = listed,
          .is_uneven = is_uneven};
}

bool takes_step(double pace, std::uint64_t step) {
  return steps_taken(pace, step + 1) > steps_taken(pace, step);
}

double pace_for(double slowness, const ExchangeSchedule& schedule, double current) {
  constexpr double noise = 1.15;         // step times within this factor count as equal
  constexpr double max_slowdown = 1.02;  // of the fastest rank
  constexpr double grid = 256;           // paces are multiples of 1 / grid, which fp32 holds exactly
  if (slowness <= noise) return 1;
  double pace = std::max(1.0, std::floor(grid / slowness)) / grid;
  while (pace > 1 / grid && time_per_step(pace, slowness, schedule) > max_slowdown) pace -= 1 / grid;
  const bool keeps = current * noise >= pace && current <= pace * noise &&
                     time_per_step(current, slowness, schedule) <= max_slowdown * max_slowdown;
  return keeps ? current : std::max(pace, std::floor(current / 2 * grid) / grid);
}

}  // namespace tutti::methods
