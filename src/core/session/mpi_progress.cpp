#include "session/mpi_progress.hpp"

#include <atomic>
#include <condition_variable>
#include <cstdlib>
#include <functional>
#include <mutex>
#include <utility>

#include "base/fork.hpp"
#include "base/host.hpp"
#include "collectives/progress_engine.hpp"

namespace tutti {
namespace {

using bootstrap::ThreadLevel;

/// The time between two polls by the thread. Each takes the processor from the program for a moment, which
/// delays the collectives of all ranks.
constexpr Seconds idle_poll_interval{0.1};

/// A process has at most one session under MPI.
struct MpiOfSession {
  std::mutex mutex;
  const bootstrap::Job* job = nullptr;
  std::shared_ptr<collectives::ProgressEngine> engine;
  std::thread::id only_thread;  ///< the only one that may call MPI; by default every thread may
  base::OwningProcess process;
  std::atomic<bool> is_exiting = false;
};

/// The object is never destroyed, since a program may call exit() during its session.
MpiOfSession& mpi_of_session() {
  static auto* const mpi = new MpiOfSession;
  return *mpi;
}

void advance_session(collectives::ProgressEngine& engine, const std::function<void()>& poll,
                     ThreadLevel level) {
  if (!engine.has_thread()) {
    // This is one pass, which includes the poll.
    engine.advance_until([has_passed = false]() mutable { return std::exchange(has_passed, true); });
  } else if (level == ThreadLevel::multiple) {
    poll();
  } else if (engine.lock().try_lock()) {  // otherwise its owner calls MPI
    const base::Lock lock(engine.lock(), std::adopt_lock);
    poll();
  }
}

void poll_until(const std::stop_token& stop) {
  base::mark_library_thread();
  std::mutex mutex;
  std::condition_variable_any stopped;
  std::unique_lock lock(mutex);
  while (!stopped.wait_for(lock, stop, idle_poll_interval, [&] { return stop.stop_requested(); }))
    advance_mpi_of_session();
}

}  // namespace

SharedMpiProgress::SharedMpiProgress(const bootstrap::Job& job,
                                     std::shared_ptr<collectives::ProgressEngine> engine, bool shares_mpi) {
  const bool is_serialized = job.thread_level() == ThreadLevel::serialized;
  // At MPI_THREAD_SERIALIZED, a program keeps its calls of tutti and of MPI apart. The code with which a
  // session shares MPI does not, such as mpi4py beside PyTorch.
  if (!job.poll() || (is_serialized && shares_mpi)) return;
  // A program that has initialized MPI may finalize it at any time, which no other thread's call may overlap.
  if (job.initialized_here() && engine->has_thread() && job.size() > 1) thread_ = std::jthread(poll_until);
  MpiOfSession& mpi = mpi_of_session();
  const std::scoped_lock lock(mpi.mutex);
  mpi.job = &job;
  mpi.only_thread = engine->has_thread() ? std::thread::id() : std::this_thread::get_id();
  mpi.engine = std::move(engine);
  mpi.process = {};
  // The destructors of the MPI library run after this handler.
  [[maybe_unused]] static const int once = std::atexit([] { mpi_of_session().is_exiting = true; });
}

SharedMpiProgress::~SharedMpiProgress() {
  MpiOfSession& mpi = mpi_of_session();
  const std::scoped_lock lock(mpi.mutex);
  mpi.job = nullptr;
  mpi.engine = nullptr;
}

bool advance_mpi_of_session() {
  MpiOfSession& mpi = mpi_of_session();
  const std::unique_lock lock(mpi.mutex, std::try_to_lock);
  if (!lock) return true;  // another thread is polling
  if (mpi.job == nullptr || mpi.process.is_inherited() || mpi.is_exiting) return false;
  if (mpi.only_thread != std::thread::id() && mpi.only_thread != std::this_thread::get_id()) return false;
  // MPI may hang after a rank has died, and a group without that rank must keep working.
  if (mpi.job->watch() && mpi.job->watch()->has_losses()) return false;
  advance_session(*mpi.engine, mpi.job->poll(), mpi.job->thread_level());
  return true;
}

}  // namespace tutti
