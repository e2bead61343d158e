#pragma once

#include <string>

#include "tutti/session.hpp"

/// The tutti::Session of a process that mpirun or srun has started. It tells the ranks where their store is,
/// and lets process groups use MPI. python/tutti_torch/_backend/launch.py decides when it starts.
namespace tutti::pytorch {

/// Starts the session. Collective over the launcher's job. It lasts until the process exits with status 0;
/// after a failure it does not wait for the other ranks, so that the launcher ends them.
Session& start_session(const SessionOptions& options);

/// Returns the session, or null if there is none, or if it belongs to the parent of this forked process.
Session* current_session();

/// Returns the string of rank 0. Collective over the job.
std::string broadcast_in_job(const std::string& text);

/// Ends the session, and finalizes MPI if it has initialized it. Collective over the job. No group may be
/// open if the session uses MPI.
void end_session();

}  // namespace tutti::pytorch
