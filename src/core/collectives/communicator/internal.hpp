#pragma once

#include <memory>

#include "base/log.hpp"
#include "collectives/progress_monitor.hpp"
#include "tutti/communicator.hpp"

/// What tutti's own layers need of a Communicator beyond its public functions.
namespace tutti::collectives {

/// For layers that add operations of their own, and for tools that inspect the backends.
CommunicatorState& state_of(Communicator& communicator);

/// The log of the session, whose lines name this rank and its host.
const base::Log& log_of(Communicator& communicator);

const std::shared_ptr<ProgressMonitor>& monitor_of(Communicator& communicator);

/// Tells ranks that wait for this one that it is not hanging: it has just done a part of its work, such as a
/// step. Never waits for another rank.
void note_work(Communicator& communicator);

/// Creates a communicator for the ranks with the same color, in the same order, except that the rank `first`
/// leads its part. Its error messages show the numbers that ranks have in `parent`, and the two share one
/// timeout, so use it for communicators that the user does not know. Collective.
Communicator split_internally(Communicator& parent, int color, Rank first = 0);

}  // namespace tutti::collectives
