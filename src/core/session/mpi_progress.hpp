#pragma once

#include "base/non_copyable.hpp"
#include "bootstrap/job.hpp"

/// A late rank may itself be waiting for an MPI request of this process, which advances only inside MPI. So
/// groups that do not use MPI, such as those of an elastic run, also call MPI while they wait.
namespace tutti {

/// Lets advance_mpi_of_session() call the MPI library of a job. Destroy this object before MPI is finalized.
class SharedMpiProgress : private base::NonCopyable {
 public:
  explicit SharedMpiProgress(const bootstrap::Job& job);
  ~SharedMpiProgress();
};

/// Lets MPI advance the program's requests. Returns false and does nothing without a session under MPI, or if
/// the thread level may forbid a call from this thread. Thread-safe; does not block. After true, repeat the
/// call within bootstrap::mpi_poll_interval.
bool advance_mpi_of_session();

}  // namespace tutti
