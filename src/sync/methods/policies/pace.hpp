#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "tutti/option_parser.hpp"
#include "tutti/types.hpp"

/// Ranks of unequal speed. Exchanges stay at the same steps of the run, and a slow rank skips some of the
/// steps in between. Its *pace* is the fraction of the steps that it takes; the fastest rank has 1.
namespace tutti::methods {

/// The option "pace=1,1,0.2" or "pace=auto".
struct Pace {
  double own = 1;              ///< of this rank; with `follows_speed`, until the first merge
  std::size_t listed = 0;      ///< number of ranks that the option names
  bool is_uneven = false;      ///< whether any rank may skip steps
  bool follows_speed = false;  ///< whether measured step times decide
};

/// Reads the option. Ranks beyond the list have the pace 1. If no rank has it, all paces are scaled up.
Pace pace_from(OptionParser& options, Rank rank, Rank ranks);

/// Whether a rank takes the step that follows `step` completed ones. At a pace of 1/k, that is the last step
/// of every k: the rank skips the others at once, and so finishes it together with the fastest rank.
bool takes_step(double pace, std::uint64_t step);

/// When exchanges start, and how many steps later ranks wait for them.
struct ExchangeSchedule {
  std::uint64_t period = 1;
  std::uint64_t fragments = 1;
  std::uint64_t delay = 0;
};

/// Returns the highest pace at which a rank does not hold up the fastest one, whose steps are `slowness`
/// times as fast. It can be well below 1 / slowness, since a rank exchanges only between its steps. The
/// `current` pace is kept if it is close, so that noise in the measurements does not change it. And it is
/// at most halved, so that a rank that is slow for a few steps soon takes another, and is measured again.
double pace_for(double slowness, const ExchangeSchedule& schedule, double current);

}  // namespace tutti::methods
