#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "tutti/option_parser.hpp"
#include "tutti/types.hpp"

/// Local SGD with stragglers. All ranks exchange at the same step numbers, but a straggler skips some of the
/// local steps between two exchanges. The *pace* of a rank is the fraction of the steps that it takes, so the
/// fastest rank has a pace of 1.
namespace tutti::methods {

/// The option "pace=1,1,0.2" or "pace=auto".
struct Pace {
  double own = 1;              ///< this rank's pace; with `follows_speed`, only until the first merge
  std::size_t listed = 0;      ///< number of ranks that the option names
  bool is_uneven = false;      ///< whether any rank may skip steps
  bool follows_speed = false;  ///< whether the paces are derived from measured step times
};

/// Reads the option `pace`. Ranks that the list does not cover get a pace of 1. The paces are then scaled so
/// that the largest is 1.
Pace pace_from(OptionParser& options, Rank rank, Rank ranks);

/// Whether a rank takes the step that follows `step` completed steps. At a pace of 1/k, the rank takes the
/// last of every k steps. Skipping the other steps costs no time, so the rank finishes its one step when the
/// fastest rank finishes all k.
bool takes_step(double pace, std::uint64_t step);

/// The schedule of Streaming DiLoCo. The model is cut into `fragments` parts, which take turns, so that each
/// is exchanged once in `period` steps. An exchange overlaps with the next `delay` steps, and is merged after
/// them.
struct ExchangeSchedule {
  std::uint64_t period = 1;
  std::uint64_t fragments = 1;
  std::uint64_t delay = 0;
};

/// Returns the highest pace at which a straggler does not delay the fastest rank. `slowness` is the
/// straggler's step time divided by the fastest rank's. The result can be well below 1 / slowness, because a
/// rank can exchange only between two of its steps.
///
/// The `current` pace is kept if it is close to the result, so that measurement noise does not change the
/// pace. One call at most halves the pace, so that a rank that was only briefly slow soon takes another step
/// and is measured again.
double pace_for(double slowness, const ExchangeSchedule& schedule, double current);

}  // namespace tutti::methods
