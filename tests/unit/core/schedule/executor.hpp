#pragma once

#include <string>
#include <vector>

#include "schedule/schedule.hpp"

namespace tutti::schedule {

/// The result of executing a schedule with numbers.
struct Outcome {
  std::string failure;         ///< why it did not complete; empty if it did
  bool values_right = false;   ///< every required block contains each contribution exactly once
  bool ranks_agree = false;    ///< all ranks have the same bits of the inexact sums
  std::vector<float> inexact;  ///< values of every required block, rank by rank
};

/// Executes a schedule on one thread with rendezvous messages, where a send completes together with its
/// receive. It shares no code with the checker.
/// Contributions are powers of 32, so a sum shows how often it contains each of them. Each has a second
/// value, whose sum depends on the order of additions.
Outcome execute(const Schedule& schedule);

}  // namespace tutti::schedule
