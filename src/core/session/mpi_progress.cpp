#include "session/mpi_progress.hpp"

#include <mutex>
#include <thread>

#include "base/fork.hpp"

namespace tutti {
namespace {

/// A process has at most one session under MPI.
struct MpiOfSession {
  std::mutex mutex;
  const bootstrap::Job* job = nullptr;
  std::thread::id main_thread;
  base::OwningProcess process;
};

MpiOfSession& mpi_of_session() {
  static MpiOfSession mpi;
  return mpi;
}

}  // namespace

SharedMpiProgress::SharedMpiProgress(const bootstrap::Job& job) {
  MpiOfSession& mpi = mpi_of_session();
  const std::scoped_lock lock(mpi.mutex);
  mpi.job = &job;
  mpi.main_thread = std::this_thread::get_id();
  mpi.process = {};
}

SharedMpiProgress::~SharedMpiProgress() {
  MpiOfSession& mpi = mpi_of_session();
  const std::scoped_lock lock(mpi.mutex);
  mpi.job = nullptr;
}

bool advance_mpi_of_session() {
  MpiOfSession& mpi = mpi_of_session();
  const std::unique_lock lock(mpi.mutex, std::try_to_lock);
  if (!lock) return true;  // another thread is polling
  if (mpi.job == nullptr || mpi.process.is_inherited()) return false;
  const bootstrap::ThreadLevel level = mpi.job->thread_level();
  if (level != bootstrap::ThreadLevel::multiple && std::this_thread::get_id() != mpi.main_thread)
    return false;
  // MPI may hang after a rank has died, and a group without that rank must keep working.
  if (mpi.job->watch() && mpi.job->watch()->has_losses()) return false;
  const auto poll = mpi.job->poll();
  if (poll) poll();
  return poll != nullptr;
}

}  // namespace tutti
