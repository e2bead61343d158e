#pragma once

#include <functional>
#include <memory>
#include <thread>

#include "base/non_copyable.hpp"
#include "bootstrap/job.hpp"

namespace tutti::collectives {
class ProgressEngine;
}

/// MPI moves data only inside its calls, and can still hold a message whose send is complete. A late rank may
/// itself be waiting for such a message, or for a request of this process. So this process has to call MPI
/// also while it does not wait in a communicator of its session.
namespace tutti {

/// Lets advance_mpi_of_session() call the MPI library of a job. Groups without MPI, such as those of an
/// elastic run, do that while they wait. If the job has initialized MPI, a thread also does it several times
/// per second, for a program that computes or waits outside of tutti.
///
/// Destroy this object before MPI is finalized, and before MPI is called without the lock of `engine`.
class SharedMpiProgress : private base::NonCopyable {
 public:
  /// `engine` is that of the job's session. See SessionOptions for `shares_mpi`.
  SharedMpiProgress(const bootstrap::Job& job, std::shared_ptr<collectives::ProgressEngine> engine,
                    bool shares_mpi);
  ~SharedMpiProgress();

 private:
  const bootstrap::Job& job_;
  std::jthread thread_;
};

/// Lets MPI advance all requests, and advances the operations of the session and of from_mpi() if no
/// background thread does. Returns false and does nothing without a job under MPI, or if the thread level may
/// forbid a call from this thread. Thread-safe; waits for no other rank. After true, repeat the call within
/// bootstrap::mpi_poll_interval.
bool advance_mpi_of_session();

/// Returns what the engine of a job under MPI calls while it waits. Without background threads, the function
/// also advances the other jobs of the process, since a late rank may be waiting in one of those.
std::function<void()> poll_beside_other_jobs(const bootstrap::Job& job,
                                             const collectives::ProgressEngine& engine);

/// Whether a session has initialized MPI at a thread level that leaves no room for calls of the program.
bool is_mpi_reserved();

}  // namespace tutti
