#pragma once

#include "base/host.hpp"
#include "base/log.hpp"
#include "synchronizer/driver.hpp"

namespace tutti::synchronizer {

/// Throws InvalidArgument if this process lacks the memory to train as a member of an elastic run, on the
/// host or on its GPU. One process holds the method's state for the whole model, even if its site shards the
/// model. Without this check, the kernel would kill the process after each restart, and each attempt would
/// interrupt the other members.
///
/// Only the memory that every run of the method needs is required; for `auto`, with local steps. If host or
/// GPU may be too small for an exchange, a checkpoint, a newcomer or a later plan of `auto`, there is a
/// warning.
///
/// Call it before `driver` has a stepper.
void require_capacity(const Driver& driver, const base::Log& log,
                      const base::Memory& host = base::find_memory());

}  // namespace tutti::synchronizer
