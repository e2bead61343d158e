#include "tools/launch.hpp"

#include <fmt/format.h>
#include <pthread.h>
#include <spawn.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <csignal>
#include <cstdint>
#include <cstring>
#include <iterator>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/launcher.hpp"
#include "base/options.hpp"
#include "base/process.hpp"
#include "membership/member.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"
#include "tools/stop_signal.hpp"

namespace tutti::tools {
namespace {

/// Builds a null-terminated argv or envp array.
std::vector<char*> pointers_to(std::vector<std::string>& strings) {
  std::vector<char*> pointers;
  for (std::string& text : strings) pointers.push_back(text.data());
  pointers.push_back(nullptr);
  return pointers;
}

/// Returns the environment of a rank: that of this process, with the variables of torchrun. Rank 0 listens
/// at `endpoint`, and `token` keeps other users of this machine out, who cannot read the environment.
std::vector<std::string> environment_of(Rank rank, Rank ranks, const net::Address& endpoint,
                                        const std::string& token) {
  const std::vector<std::pair<std::string, std::string>> own{
      {"RANK", std::to_string(rank)},       {"WORLD_SIZE", std::to_string(ranks)},
      {"LOCAL_RANK", std::to_string(rank)}, {"LOCAL_WORLD_SIZE", std::to_string(ranks)},
      {"MASTER_ADDR", endpoint.host},       {"MASTER_PORT", std::to_string(endpoint.port)},
      {base::launch_token_variable, token}};
  std::vector<std::string> all;
  for (const auto& [name, value] : own) all.push_back(fmt::format("{}={}", name, value));
  for (const std::string& name : base::environment_with_prefix("")) {
    if (std::ranges::find(own, name, &std::pair<std::string, std::string>::first) == own.end())
      all.push_back(fmt::format("{}={}", name, base::environment(name.c_str()).value_or("")));
  }
  return all;
}

/// The processes of a job on this machine.
class Ranks {
 public:
  /// Starts them. Throws SystemError.
  Ranks(Rank ranks, bool is_elastic)
      : processes_(static_cast<std::size_t>(ranks), 0), is_elastic_(is_elastic) {
    sigaddset(&signals_, SIGCHLD);
    if (is_elastic_) sigaddset(&signals_, SIGALRM);
    sigset_t blocked = signals_;
    sigaddset(&blocked, base::formed_job_signal);
    pthread_sigmask(SIG_BLOCK, &blocked, &original_mask_);
    int error = 0;
    for (std::size_t rank = 0; rank < processes_.size() && error == 0; ++rank) error = start(rank);
    if (error == 0) return;
    send(SIGKILL);
    base::fail<SystemError>("--ranks {}: cannot start so many processes: {}", ranks, base::errno_text(error));
  }

  /// Waits until all have ended, and passes signals on. Returns 0, or the status of the first one that
  /// failed. In an elastic run, failures of single processes before the end do not count; without a success,
  /// the status is that of the last process.
  int wait() {
    while (std::ranges::any_of(processes_, is_running)) {
      const int signal = sigwaitinfo(&signals_, nullptr);
      if (signal == SIGCHLD) {
        reap();
        if (is_elastic_ ? has_run_ended_ : status_ != 0) kill_if_all_suspended();
      } else if (signal == SIGALRM && has_run_ended_) {
        fmt::print(
            stderr,
            "tutti: killing the processes that still run {:g} s after the end of training (TUTTI_TIMEOUT)\n",
            membership::collective_timeout({}).count());
        kill_all();
      } else if (signal > 0) {
        replacements_left_ = 0;
        send(signal);
        // An elastic run may have left a suspended process behind, which must wake up to handle the signal.
        if (is_elastic_) send(SIGCONT);
      }
    }
    return status_;
  }

 private:
  static bool is_running(pid_t process) { return process > 0; }

  static bool is_suspended(pid_t process) {
    siginfo_t info{};
    return waitid(P_PID, static_cast<id_t>(process), &info, WSTOPPED | WNOHANG | WNOWAIT) == 0 &&
           info.si_pid != 0;
  }

  /// Nothing takes the signal of the ranks, so it stays pending.
  static bool has_job_formed() {
    sigset_t pending{};
    return sigpending(&pending) == 0 && sigismember(&pending, base::formed_job_signal) == 1;
  }

  /// After training has ended, running ranks may be saving a checkpoint, but suspended ones would never exit.
  void kill_if_all_suspended() {
    const auto is_active = [](pid_t process) { return is_running(process) && !is_suspended(process); };
    if (std::ranges::none_of(processes_, is_active)) kill_all();
  }

  void kill_all() {
    is_decided_ = true;
    send(SIGKILL);
  }

  /// Returns 0 or an errno value.
  int start(std::size_t rank) {
    posix_spawnattr_t attributes{};
    posix_spawnattr_init(&attributes);
    posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETSIGMASK);
    posix_spawnattr_setsigmask(&attributes, &original_mask_);
    std::vector<std::string> arguments = base::Process::self().arguments();
    std::vector<std::string> environment =
        environment_of(static_cast<Rank>(rank), static_cast<Rank>(processes_.size()), port_.local(), token_);
    const int error = posix_spawn(&processes_[rank], "/proc/self/exe", nullptr, &attributes,
                                  pointers_to(arguments).data(), pointers_to(environment).data());
    posix_spawnattr_destroy(&attributes);
    return error;
  }

  void send(int signal) const {
    for (const pid_t process : processes_) {
      if (is_running(process)) kill(process, signal);
    }
  }

  /// Reaps the processes that have exited.
  void reap() {
    for (std::size_t rank = 0; rank < processes_.size(); ++rank) {
      int result = 0;
      if (!is_running(processes_[rank]) || waitpid(processes_[rank], &result, WNOHANG) <= 0) continue;
      const pid_t process = std::exchange(processes_[rank], 0);
      if (is_decided_) continue;
      int status = WEXITSTATUS(result);
      if (WIFSIGNALED(result)) {
        status = 128 + WTERMSIG(result);  // as shells report it
        const bool is_replaced = is_elastic_ && replacements_left_-- > 0 && start(rank) == 0;
        // In an elastic run, the ranks are not the numbers that the processes were started with.
        fmt::print(stderr, "tutti: {} (pid {}) was ended by a signal: {}{}\n",
                   is_elastic_ ? "a process" : fmt::format("rank {}", rank), process,
                   strsignal(WTERMSIG(result)), is_replaced ? "; a new one replaces it" : "");
      }
      if (is_elastic_)
        note_elastic_exit(status);
      else if (status_ == 0)
        status_ = status;
      // After a usage error, rank 0 has printed the message, and the others would only repeat it.
      if (rank == 0 && status == usage_error_status && !has_run_ended_) kill_all();
      // The others have nothing to save yet, and would wait for this rank until their timeout.
      if (!is_elastic_ && status != 0 && !has_job_formed()) kill_all();
    }
  }

  /// The first process that succeeds has only learned that training is complete. Rank 0 of the last
  /// generation still tests and saves the final model, so the launcher waits for all processes. The timeout
  /// ends those that hang, and that the run has left behind. Only rank 0 learns that the final model has
  /// diverged, so no later success overrides that status.
  void note_elastic_exit(int status) {
    if (has_run_ended_) {
      if (status_ == 0 && status != stopped_early) status_ = status;
      return;
    }
    status_ = status;
    if (status != 0 && status != FailedRun::status) return;
    has_run_ended_ = true;
    replacements_left_ = 0;
    alarm(static_cast<unsigned>(std::min(std::ceil(membership::collective_timeout({}).count()), 1e9)));
  }

  static constexpr int usage_error_status = 2;

  std::vector<pid_t> processes_;  ///< process of each rank; 0 if it has ended
  bool is_elastic_;
  int replacements_left_ = 100;  ///< a limit, since each new process may crash like the one before
  sigset_t signals_ = active_stop_signals();
  sigset_t original_mask_{};  ///< the blocked signals that the ranks start with
  std::string token_ = net::make_token();
  net::Socket port_ = net::Socket::reserve({"127.0.0.1", 0}, false);  ///< for rank 0
  int status_ = 0;
  bool has_run_ended_ = false;  ///< whether an elastic run is complete, or has failed for good
  bool is_decided_ = false;     ///< whether the status is final, and the remaining processes are killed
};

}  // namespace

bool is_extra_copy() {
  if (find_launcher().rank == 0) return false;
  const base::Process parent = base::Process::with_id(base::Process::self().parent);
  return parent.is_mpi_launcher() || parent.name == "slurmstepd";
}

Subcommand with_trace(Subcommand subcommand) {
  const auto path = std::make_shared<std::string>();
  // The help text has a heading wherever the group changes.
  auto& options = subcommand.options;
  const auto last =
      std::find_if(options.rbegin(), options.rend(), [](const auto& each) { return each.group == "Output"; });
  options.insert(last == options.rend() ? options.end() : last.base(),
                 {"--trace", path.get(), "FILE",
                  "Write a timeline of all ranks to this file, for tutti report or Perfetto", "Output"});
  subcommand.run = [path, run = subcommand.run] {
    if (!path->empty())
      setenv("TUTTI_TRACE", path->c_str(), 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
    return run();
  };
  return subcommand;
}

Subcommand with_ranks(Subcommand subcommand, std::function<bool()> is_elastic, std::function<Rank()> factor) {
  const auto ranks = std::make_shared<Rank>(-1);
  subcommand.options.push_back({"--ranks", ranks.get(), "1..4096",
                                "Start this many ranks on this node, without a launcher such as mpirun",
                                "Launch"});
  subcommand.run = [ranks, run = subcommand.run, is_elastic = std::move(is_elastic),
                    factor = std::move(factor)] {
    const Launcher launcher = find_launcher();
    // If the first process is killed, the ranks stop with a checkpoint.
    if (launcher.kind == Launcher::Kind::tutti) prctl(PR_SET_PDEATHSIG, SIGTERM);
    if (factor) {
      const std::int64_t product = std::int64_t{std::max(*ranks, 1)} * factor();
      base::require(product <= 4096, "these options ask for {} ranks on this node; expected at most 4096",
                    product);
      *ranks = static_cast<Rank>(product);
    }
    if (*ranks <= 1 || *ranks == launcher.size) return run();
    base::require(!launcher.may_have_peers(),
                  "--ranks {}: {} has already started {} processes; omit the option, or the launcher", *ranks,
                  launcher.name, launcher.size ? std::to_string(*launcher.size) : "the");
    return Ranks(*ranks, is_elastic && is_elastic()).wait();
  };
  return subcommand;
}

}  // namespace tutti::tools
