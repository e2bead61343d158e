#include "tutti/session.hpp"

#include <cstdlib>
#include <exception>
#include <functional>
#include <optional>
#include <utility>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/exit.hpp"
#include "base/fork.hpp"
#include "base/options.hpp"
#include "bootstrap/job.hpp"
#include "collectives/communicator/state.hpp"
#include "session/world.hpp"
#include "tracing/tracing.hpp"
#include "transport/tcp/process_watch.hpp"

namespace tutti {
namespace {

/// How long ranks wait for each other when a session starts; 0 if TUTTI_TIMEOUT is not set. If a variable is
/// invalid, make_world() reports it later.
Seconds start_limit() {
  try {
    return base::CoreOptions::from_environment().timeout;
  } catch (const InvalidArgument&) {
    return Seconds(0);
  }
}

/// Ends this process if MPI does not return from a call after another process has ended. MPI libraries do not
/// promise to work then: Open MPI 4.1 can loop forever after it has sent to a closed connection.
class StuckCallGuard {
 public:
  StuckCallGuard(std::shared_ptr<collectives::ProgressEngine> progress, base::Log log,
                 std::function<std::string()> lost)
      : progress_(std::move(progress)), log_(std::move(log)), lost_(std::move(lost)) {}

  /// Checks the state of the call. Must be called several times per second after a process has ended.
  void operator()() {
    const auto turn = progress_->pass_of_other_thread();
    const Seconds now = base::SteadyClock().now();
    if (!turn || turn != turn_) since_ = now;
    turn_ = turn;
    if (now - since_ < limit) return;
    log_(
        base::Level::error,
        "{}, and MPI has not returned from a call for {} s since then; this process ends, because MPI cannot "
        "continue",
        lost_(), limit.count());
    base::flush_and_exit(1);
  }

 private:
  /// Longer than any call that makes progress.
  static constexpr Seconds limit{3};

  std::shared_ptr<collectives::ProgressEngine> progress_;
  base::Log log_;
  std::function<std::string()> lost_;
  std::optional<std::uint64_t> turn_;  ///< at the last call
  Seconds since_{0};                   ///< when the turn changed
};

}  // namespace

/// Connects this process with the others, and creates the communicator of all ranks.
class Session::Impl {
 public:
  Impl(int* argc, char*** argv, const SessionOptions& options)
      : job_(bootstrap::start_job(argc, argv, start_limit(), options.mpi_communicator)),
        exceptions_(std::uncaught_exceptions()),
        world_(std::make_unique<Communicator>(make_world(*job_, {.session = options}))) {
    guard_calls(true);
    const auto [mode, reason] = select_progress(*job_);
    info_ = {.mpi_library = job_->library(),
             .thread_level = std::string(name_of(job_->thread_level())),
             .initialized_mpi = bootstrap::program_uses_mpi() && job_->initialized_here(),
             .background_progress = mode == collectives::ProgressMode::background_thread,
             .progress_reason = reason};
  }

  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  ~Impl() {
    // An exception is ending this session. If that is not so on every rank, MPI_Finalize would wait forever.
    // Then MPI is not finalized, and the launcher ends the job because this process exits with an error.
    if (std::uncaught_exceptions() > exceptions_) {
      const bool all = all_arrive();
      guard_calls(false);
      if (all) return;
      job_->skip_finalize();
      static_cast<void>(world_.release());  // NOLINT(bugprone-unused-return-value): see above
      return;
    }
    // Communicators and operations may outlive the session, so all of them end here.
    const collectives::Runtime& runtime = collectives::state_of(*world_).runtime();
    runtime.communicators->end_all();
    runtime.progress->finish_all();
    guard_calls(false);
    world_.reset();
    job_->wait_for_all();
  }

  Communicator& world() { return *world_; }

  const SessionInfo& info() const { return info_; }

  const bootstrap::Job& job() const { return *job_; }

  const base::OwningProcess& process() const { return process_; }

 private:
  /// Starts or stops a StuckCallGuard.
  void guard_calls(bool on) {
    if (!job_->watch()) return;
    if (!on) return job_->watch()->after_loss({});
    collectives::CommunicatorState& state = collectives::state_of(*world_);
    const auto lost = [&transport = state.transport()] {
      return transport.describe_loss(transport.lost_rank().value_or(0));
    };
    job_->watch()->after_loss(StuckCallGuard(state.runtime().progress, state.runtime().log, lost));
  }

  /// Returns whether all ranks are ending their session. Takes the progress lock, because the progress thread
  /// may be calling MPI.
  bool all_arrive() {
    const std::scoped_lock lock(collectives::state_of(*world_).runtime().progress->lock());
    const base::SteadyClock clock;
    const Seconds deadline = clock.now() + collectives::unwind_timeout;
    return job_->barrier_unless([&] { return clock.now() > deadline; });
  }

  std::unique_ptr<bootstrap::Job> job_;
  int exceptions_;  ///< std::uncaught_exceptions() when the session started
  base::OwningProcess process_;
  SessionInfo info_;
  std::unique_ptr<Communicator> world_;  ///< declared last, so that it is destroyed before MPI is finalized
};

Session::Session(int* argc, char*** argv, const SessionOptions& options)
    : impl_(std::make_unique<Impl>(argc, argv, options)) {}

Session::~Session() {
  if (impl_->process().is_inherited()) base::leak(impl_);
}

Communicator& Session::world() {
  return impl_->world();
}

const SessionInfo& Session::info() const {
  return impl_->info();
}

void Session::abort(int status) {
  if (impl_->process().is_inherited()) std::_Exit(status);  // the job belongs to the parent
  tracing::flush();
  impl_->job().abort(status);
  std::abort();
}

}  // namespace tutti
