#pragma once

#include <cstddef>

#include "base/wait.hpp"
#include "collectives/call.hpp"

namespace tutti::collectives {

/// Repeats `step` until it returns Status::complete, or has made no progress more than `patience` times in a
/// row.
template <class Step>
void repeat_while_moving(std::size_t patience, const Step& step) {
  std::size_t stalls = 0;
  for (Status status = step(); status != Status::complete; status = step()) {
    stalls = status == Status::progressed ? 0 : stalls + 1;
    if (stalls > patience) return;
    if (stalls > 0) base::pause_processor();
  }
}

}  // namespace tutti::collectives
