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

/// Lets MPI advance the program's requests. Does nothing without a session under MPI, or if the thread level
/// may forbid a call from this thread now. Thread-safe; does not block.
void advance_mpi_of_session();

/// The same for waits that sleep long between two calls. Each poll moves only a part of a long message.
inline void advance_mpi_of_session_repeatedly() {
  for (int i = 0; i < 100; ++i) advance_mpi_of_session();
}

}  // namespace tutti
