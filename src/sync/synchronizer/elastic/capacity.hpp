#pragma once

#include "base/host.hpp"
#include "base/log.hpp"
#include "synchronizer/driver.hpp"

namespace tutti::synchronizer {

/// Throws OutOfMemoryError if this process lacks the host or GPU memory to be a member of an elastic run. One
/// process holds the method's state for the whole model, even if its site shards the model. Without this
/// check, the kernel would kill the process after each restart, and each attempt to join would interrupt the
/// other members.
///
/// The error is only for memory that the method always needs. For `auto`, that is the memory of its smallest
/// plan with local steps. If memory may run out at a peak, such as an exchange, a checkpoint, a newcomer's
/// download or a later plan of `auto`, the function only warns.
///
/// Call it before `driver` has a stepper.
void require_capacity(const Driver& driver, const base::Log& log,
                      const base::Memory& host = base::find_memory());

}  // namespace tutti::synchronizer
