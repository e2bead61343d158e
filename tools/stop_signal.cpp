#include "tools/stop_signal.hpp"

#include <pthread.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <ctime>
#include <utility>

#include "base/error.hpp"
#include "base/options.hpp"
#include "tutti/launcher.hpp"

namespace tutti::tools {
namespace {

constexpr std::pair<int, std::string_view> stop_signals[] = {{SIGTERM, "SIGTERM"}, {SIGINT, "SIGINT"},
                                                             {SIGHUP, "SIGHUP"},   {SIGUSR1, "SIGUSR1"},
                                                             {SIGUSR2, "SIGUSR2"}, {SIGXCPU, "SIGXCPU"}};

bool is_ignored(int signal) {
  struct sigaction action {};

  return sigaction(signal, nullptr, &action) == 0 && action.sa_handler == SIG_IGN;
}

}  // namespace

sigset_t active_stop_signals() {
  sigset_t signals;
  sigemptyset(&signals);
  for (const auto& [signal, name] : stop_signals) {
    if (!is_ignored(signal)) sigaddset(&signals, signal);
  }
  return signals;
}

// Launchers send several signals within two seconds before they kill. `timeout` sends the same one twice in a
// row.
StopSignal::StopSignal() : debounce_(find_launcher().kind == Launcher::Kind::none ? 0.3 : 2.5) {
  if (const int error = pthread_sigmask(SIG_BLOCK, &signals_, nullptr); error != 0)
    base::fail<SystemError>("cannot block signals: {}", base::errno_text(error));
  watcher_ = std::thread([this] { watch(); });
}

StopSignal::~StopSignal() {
  shutdown_.store(true, std::memory_order_relaxed);
  watcher_.join();
}

void StopSignal::watch() {
  const timespec poll_interval{0, 100'000'000};
  const base::SteadyClock clock;
  Seconds first{0};
  while (!shutdown_.load(std::memory_order_relaxed)) {
    const int signal = sigtimedwait(&signals_, nullptr, &poll_interval);
    const bool asks_to_end = received() == SIGTERM || received() == SIGINT || received() == SIGHUP;
    if (asks_to_end && waits_.load(std::memory_order_relaxed) && clock.now() - first > Seconds(1))
      terminate_with(received());
    if (signal <= 0) continue;
    if (!requested()) {
      received_.store(signal, std::memory_order_relaxed);
      first = clock.now();
      continue;
    }
    if ((signal == SIGTERM || signal == SIGINT) && clock.now() - first >= debounce_) terminate_with(signal);
  }
}

void StopSignal::terminate_with(int signal) {
  std::signal(signal, SIG_DFL);
  pthread_sigmask(SIG_UNBLOCK, &signals_, nullptr);
  raise(signal);
  std::_Exit(128 + signal);  // PID 1 of a container has no default signal actions
}

std::string_view name_of_signal(int signal) {
  const auto* const entry = std::ranges::find(stop_signals, signal, &std::pair<int, std::string_view>::first);
  return entry == std::end(stop_signals) ? "a signal" : entry->second;
}

}  // namespace tutti::tools
