#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "tutti/reducer.hpp"

/// Runs programs that do not call ready() for every gradient, in host memory or on a GPU.
namespace tutti::unready_gradients {

/// What a program does about its first parameter in one step.
enum class Use : std::uint8_t {
  announces,    ///< writes the gradient, and calls ready()
  clips,        ///< likewise, and afterwards scales the result down in place
  accumulates,  ///< calls clear() and writes the gradient, without ready()
  skips,        ///< does not touch the view
  forgets,      ///< writes the gradient, without clear() and without ready()
};

inline constexpr std::array all_uses{Use::announces, Use::clips, Use::accumulates, Use::skips, Use::forgets};
inline constexpr std::size_t elements = 600;

struct Program {
  ReducerOptions options = {};
  bool keeps_view = false;  ///< whether it asks for the view only once
  bool is_sparse = false;   ///< whether only one element of each gradient is not zero
  std::function<void(std::span<float> view, const std::vector<float>& values)> write =
      [](std::span<float> view, const std::vector<float>& values) {
        std::ranges::copy(values, view.begin());
      };
  std::function<std::vector<float>(std::span<float> view)> read = [](std::span<float> view) {
    return std::vector<float>(view.begin(), view.end());
  };

  /// The values are exact in bf16, also as a sum. They are proportional to `rank` + 1.
  std::vector<float> gradient(std::size_t step, float rank) const {
    std::vector<float> values(elements);
    for (std::size_t i = 0; i < elements; ++i) {
      if (!is_sparse || i == 77 + 100 * step) values[i] = (rank + 1) * static_cast<float>(1 + (i + step) % 5);
    }
    return values;
  }
};

/// Returns false if finish() has refused the step. It must then succeed after ready().
inline bool finishes_at_once(Reducer& reducer) {
  try {
    reducer.finish();
    return true;
  } catch (const InvalidArgument& error) {
    base::require(std::string(error.what()).find("'first' is not ready") != std::string::npos, "{}",
                  error.what());
    return false;
  }
}

/// Throws unless each step gives the mean of what the ranks have written in it. Only a program that has
/// forgotten ready() may get an error instead.
inline void check_steps(Communicator& world, const Program& program, std::span<const Use> uses) {
  Reducer reducer(world, {{.name = "first", .count = elements}, {.name = "last", .count = 3}},
                  program.options);
  const std::span<float> kept = reducer.buffer().first(elements);
  bool has_forgotten = false;
  for (std::size_t step = 0; step < uses.size(); ++step) {
    const Use use = uses[step];
    has_forgotten = has_forgotten || use == Use::forgets;
    if (use == Use::accumulates) reducer.clear();
    if (use != Use::skips)
      program.write(program.keeps_view ? kept : reducer.gradient(0),
                    program.gradient(step, static_cast<float>(world.rank())));
    reducer.ready(1);
    if (use == Use::announces || use == Use::clips) reducer.ready(0);
    if (!finishes_at_once(reducer)) {
      base::require(has_forgotten, "step {}: a correct program is refused", step);
      if (use == Use::skips) program.write(kept, std::vector<float>(elements));
      reducer.ready(0);
      reducer.finish();
    }
    std::vector<float> mean = program.read(kept);
    const float middle_rank = static_cast<float>(world.size() - 1) / 2;
    base::require(mean == program.gradient(step, use == Use::skips ? -1 : middle_rank),
                  "step {}: the mean is wrong", step);
    if (use != Use::clips) continue;
    for (float& value : mean) value *= 0.3F;
    program.write(kept, mean);
  }
}

/// Checks all programs of three steps.
inline void check_all_steps(Communicator& world, const Program& program) {
  for (const Use first : all_uses) {
    for (const Use second : all_uses) {
      for (const Use third : all_uses) check_steps(world, program, std::array{first, second, third});
    }
  }
}

}  // namespace tutti::unready_gradients
