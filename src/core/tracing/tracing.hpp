#pragma once

#include <memory>
#include <string>

#include "base/log.hpp"
#include "bootstrap/job.hpp"
#include "transport/traced_transport.hpp"
#include "tutti/network.hpp"

/// A process has at most one trace, from the first group that wants one until it exits. So all process groups
/// of a PyTorch program, and all generations of an elastic run, are in one file.
namespace tutti::tracing {

/// Whether this process records a trace, and has a collector or a file of its own for it.
bool is_active();

/// Starts tracing on all ranks of a job, and returns the group's ID and each rank's trace pid. Collective.
///
/// `root` is the lowest rank for which is_active() is true, if there is one, and else a rank that has a
/// `path`. Those that have no trace yet send their events there. `path` is what the user of this process has
/// named, or empty; the process opens no other file. If the file cannot be written, it throws AgreedError on
/// every rank, or for a generation of an elastic run logs a warning and returns null. Several threads may
/// call it for different jobs. The trace notes `network` with the group.
std::shared_ptr<const transport::TracedGroup> start(const bootstrap::Job& job, Rank root,
                                                    const std::string& path, bool is_generation,
                                                    const NetworkInfo& network, const base::Log& log);

/// Writes the events of this process so far, for a process that is about to end without exit(). Waits at most
/// two seconds.
void flush();

}  // namespace tutti::tracing
