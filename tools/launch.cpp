#include "tools/launch.hpp"

#include <fmt/format.h>
#include <pthread.h>
#include <spawn.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <cstring>
#include <fstream>
#include <iterator>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/options.hpp"
#include "base/socket.hpp"
#include "transport/handshake.hpp"

namespace tutti::tools {
namespace {

/// Signals that are passed on to the ranks.
constexpr int passed_signals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, SIGXCPU};

/// Returns texts as the functions of the system expect them.
std::vector<char*> pointers_to(std::vector<std::string>& texts) {
  std::vector<char*> pointers;
  for (std::string& text : texts) pointers.push_back(text.data());
  pointers.push_back(nullptr);
  return pointers;
}

/// Returns the command line of this process.
std::vector<std::string> own_arguments() {
  std::ifstream file("/proc/self/cmdline");
  std::vector<std::string> arguments;
  for (std::string argument; std::getline(file, argument, '\0');) arguments.push_back(argument);
  return arguments;
}

/// Returns the environment of a rank: that of this process, with the variables of torchrun. Rank 0 listens
/// at `endpoint`, and `token` keeps other users of this machine out, who cannot read the environment.
std::vector<std::string> environment_of(Rank rank, Rank ranks, const base::Address& endpoint,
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
  explicit Ranks(Rank ranks) : processes_(static_cast<std::size_t>(ranks), 0) {
    sigemptyset(&signals_);
    sigaddset(&signals_, SIGCHLD);
    for (const int signal : passed_signals) sigaddset(&signals_, signal);
    sigset_t before{};
    pthread_sigmask(SIG_BLOCK, &signals_, &before);
    const std::string token = transport::make_token();
    posix_spawnattr_t attributes{};
    posix_spawnattr_init(&attributes);
    posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETSIGMASK);
    posix_spawnattr_setsigmask(&attributes, &before);
    std::vector<std::string> arguments = own_arguments();
    int error = 0;
    for (Rank rank = 0; rank < ranks && error == 0; ++rank) {
      std::vector<std::string> environment = environment_of(rank, ranks, port_.local(), token);
      error = posix_spawn(&processes_[static_cast<std::size_t>(rank)], "/proc/self/exe", nullptr, &attributes,
                          pointers_to(arguments).data(), pointers_to(environment).data());
    }
    posix_spawnattr_destroy(&attributes);
    if (error == 0) return;
    send(SIGKILL);
    base::fail<SystemError>("--ranks {}: cannot start so many processes: {}", ranks, base::errno_text(error));
  }

  /// Waits until all have ended, and passes signals on. Returns 0, or the status of the first one that
  /// failed.
  int wait() {
    while (std::ranges::any_of(processes_, is_running)) {
      const int signal = sigwaitinfo(&signals_, nullptr);
      if (signal == SIGCHLD) {
        collect();
      } else if (signal > 0) {
        send(signal);
      }
    }
    return status_;
  }

 private:
  static bool is_running(pid_t process) { return process > 0; }

  void send(int signal) const {
    for (const pid_t process : processes_) {
      if (is_running(process)) kill(process, signal);
    }
  }

  /// Reads the results of processes that have ended.
  void collect() {
    for (std::size_t rank = 0; rank < processes_.size(); ++rank) {
      int result = 0;
      if (!is_running(processes_[rank]) || waitpid(processes_[rank], &result, WNOHANG) <= 0) continue;
      const pid_t process = std::exchange(processes_[rank], 0);
      int status = WEXITSTATUS(result);
      if (WIFSIGNALED(result) && !refused_) {
        status = 128 + WTERMSIG(result);  // as shells report it
        fmt::print(stderr, "tutti: rank {} (pid {}) was ended by a signal: {}\n", rank, process,
                   strsignal(WTERMSIG(result)));
      }
      if (status_ == 0) status_ = status;
      // All ranks have refused their arguments. Rank 0 has printed why, and the others would repeat it.
      if (rank != 0 || status != wrong_arguments) continue;
      refused_ = true;
      send(SIGKILL);
    }
  }

  static constexpr int wrong_arguments = 2;

  std::vector<pid_t> processes_;  ///< process of each rank; 0 if it has ended
  sigset_t signals_{};
  base::Socket port_ = base::Socket::reserve({"127.0.0.1", 0}, false);  ///< for rank 0
  int status_ = 0;
  bool refused_ = false;  ///< whether all ranks have refused their arguments
};

}  // namespace

bool is_extra_copy() {
  if (base::launch_hint().rank.value_or(0) == 0) return false;
  std::string parent;
  std::ifstream(fmt::format("/proc/{}/comm", getppid())) >> parent;
  constexpr const char* launchers[] = {"mpirun", "mpiexec", "orte", "prte", "hydra", "slurmstepd"};
  return std::ranges::any_of(launchers, [&parent](const char* name) { return parent.starts_with(name); });
}

Subcommand with_ranks(Subcommand subcommand) {
  const auto ranks = std::make_shared<Rank>(-1);
  subcommand.options.push_back({"--ranks", ranks.get(), "1..4096",
                                "Start this many processes on this machine, without mpirun", "Start"});
  subcommand.run = [ranks, run = subcommand.run] {
    const base::LaunchHint hint = base::launch_hint();
    const Rank started = hint.size.value_or(1);
    // If the first process is killed, the ranks stop with a checkpoint.
    if (hint.launcher == "tutti --ranks") prctl(PR_SET_PDEATHSIG, SIGTERM);
    if (*ranks <= 1 || *ranks == started) return run();
    base::require(started == 1,
                  "--ranks {}: {} has already started {} processes; omit the option, or the launcher", *ranks,
                  hint.launcher, started);
    return Ranks(*ranks).wait();
  };
  return subcommand;
}

}  // namespace tutti::tools
