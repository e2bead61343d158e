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

void advance_mpi_of_session() {
  MpiOfSession& mpi = mpi_of_session();
  const std::unique_lock lock(mpi.mutex, std::try_to_lock);
  if (!lock || mpi.job == nullptr || mpi.process.is_inherited()) return;
  const bootstrap::ThreadLevel level = mpi.job->thread_level();
  // At this level, any other thread may be inside MPI.
  if (level == bootstrap::ThreadLevel::serialized) return;
  if (level != bootstrap::ThreadLevel::multiple && std::this_thread::get_id() != mpi.main_thread) return;
  // MPI may hang after a rank has died, and a group without that rank must keep working.
  if (mpi.job->watch() && mpi.job->watch()->has_losses()) return;
  if (const auto poll = mpi.job->poll()) poll();
}

}  // namespace tutti
