#include "session/mpi_progress.hpp"

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdlib>
#include <functional>
#include <mutex>
#include <utility>
#include <vector>

#include "base/fork.hpp"
#include "base/host.hpp"
#include "collectives/progress_engine.hpp"

namespace tutti {
namespace {

using bootstrap::ThreadLevel;

/// The time between two polls by the thread. Each takes the processor from the program for a moment, which
/// delays the collectives of all ranks.
constexpr Seconds idle_poll_interval{0.1};

/// A session under MPI, or a result of from_mpi().
struct JobOverMpi {
  const bootstrap::Job* job = nullptr;
  std::shared_ptr<collectives::ProgressEngine> engine;
  std::thread::id only_thread;  ///< the only one that may call MPI; by default every thread may
  base::OwningProcess process = {};

  bool allows_this_thread() const {
    return only_thread == std::thread::id() || only_thread == std::this_thread::get_id();
  }

  bool may_advance() const {
    if (process.is_inherited()) return false;
    // MPI may hang after a rank has died, and a group without that rank must keep working.
    return !job->watch() || !job->watch()->has_losses();
  }
};

struct JobsOverMpi {
  std::mutex mutex;
  std::vector<JobOverMpi> all;
  std::atomic<bool> is_exiting = false;
};

/// The object is never destroyed, since a program may call exit() during its session.
JobsOverMpi& jobs_over_mpi() {
  static auto* const jobs = new JobsOverMpi;
  return *jobs;
}

/// Calls `advance` for each job that still works, and returns whether any call returns true. Each pass of
/// an engine polls, and so calls this function again. It then returns true at once, as it does while another
/// thread is polling.
template <class Advance>
bool advance_each_job(const Advance& advance) {
  thread_local bool is_inside = false;
  if (is_inside) return true;
  JobsOverMpi& jobs = jobs_over_mpi();
  const std::unique_lock lock(jobs.mutex, std::try_to_lock);
  if (!lock) return true;
  is_inside = true;
  const std::unique_ptr<bool, decltype([](bool* flag) { *flag = false; })> leaving(&is_inside);
  bool has_job = false;
  for (const JobOverMpi& each : jobs.all) {
    if (!jobs.is_exiting && each.may_advance() && advance(each)) has_job = true;
  }
  return has_job;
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
                                     std::shared_ptr<collectives::ProgressEngine> engine, bool shares_mpi)
    : job_(job) {
  const bool is_serialized = job.thread_level() == ThreadLevel::serialized;
  // At MPI_THREAD_SERIALIZED, a program keeps its calls of tutti and of MPI apart. The code with which a
  // session shares MPI does not, such as mpi4py beside PyTorch.
  if (!job.poll() || (is_serialized && shares_mpi)) return;
  // A program that has initialized MPI may finalize it at any time, which no other thread's call may overlap.
  if (job.initialized_here() && engine->has_thread() && job.size() > 1) thread_ = std::jthread(poll_until);
  const std::thread::id only_thread = engine->has_thread() ? std::thread::id() : std::this_thread::get_id();
  JobsOverMpi& jobs = jobs_over_mpi();
  const std::scoped_lock lock(jobs.mutex);
  jobs.all.push_back({&job, std::move(engine), only_thread});
  // The destructors of the MPI library run after this handler.
  [[maybe_unused]] static const int once = std::atexit([] { jobs_over_mpi().is_exiting = true; });
}

SharedMpiProgress::~SharedMpiProgress() {
  std::shared_ptr<collectives::ProgressEngine> engine;  // its destructor waits for a thread that may poll
  JobsOverMpi& jobs = jobs_over_mpi();
  const std::scoped_lock lock(jobs.mutex);
  const auto own = std::ranges::find(jobs.all, &job_, &JobOverMpi::job);
  if (own == jobs.all.end()) return;
  engine = std::move(own->engine);
  jobs.all.erase(own);
}

bool advance_mpi_of_session() {
  return advance_each_job([](const JobOverMpi& each) {
    if (!each.allows_this_thread()) return false;
    advance_session(*each.engine, each.job->poll(), each.job->thread_level());
    return true;
  });
}

std::function<void()> poll_beside_other_jobs(const bootstrap::Job& job,
                                             const collectives::ProgressEngine& engine) {
  if (!job.poll() || engine.has_thread()) return job.poll();
  return [poll = job.poll(), own = &engine] {
    poll();
    // This thread is inside a call of tutti, so it may call MPI.
    advance_each_job([&](const JobOverMpi& other) {
      return other.engine.get() != own && other.engine->try_advance_all();
    });
  };
}

bool is_mpi_reserved() {
  JobsOverMpi& jobs = jobs_over_mpi();
  const std::scoped_lock lock(jobs.mutex);
  return std::ranges::any_of(jobs.all,
                             [](const JobOverMpi& each) { return !each.job->is_shared_with_program(); });
}

}  // namespace tutti
