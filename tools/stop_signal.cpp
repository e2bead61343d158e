#include "tools/stop_signal.hpp"

#include <pthread.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <ctime>
#include <utility>

#include "base/error.hpp"
#include "base/options.hpp"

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

// Launchers send several signals within two seconds before they kill. `timeout` sends the same one twice in a
// row.
StopSignal::StopSignal() : pause_(base::launch_hint().size ? 2.5 : 0.3) {
  sigemptyset(&stopping_);
  for (const auto& [signal, name] : stop_signals) {
    if (!is_ignored(signal)) sigaddset(&stopping_, signal);
  }
  if (const int error = pthread_sigmask(SIG_BLOCK, &stopping_, nullptr); error != 0)
    base::fail<SystemError>("cannot block signals: {}", base::errno_text(error));
  watcher_ = std::thread([this] { watch(); });
}

StopSignal::~StopSignal() {
  leave_.store(true, std::memory_order_relaxed);
  watcher_.join();
}

void StopSignal::watch() {
  const timespec glance{0, 100'000'000};
  const base::SteadyClock clock;
  Seconds first{0};
  while (!leave_.load(std::memory_order_relaxed)) {
    const int signal = sigtimedwait(&stopping_, nullptr, &glance);
    const bool asks_to_end = received() == SIGTERM || received() == SIGINT || received() == SIGHUP;
    if (asks_to_end && waits_.load(std::memory_order_relaxed) && clock.now() - first > Seconds(1))
      end_by(received());
    if (signal <= 0) continue;
    if (!requested()) {
      received_.store(signal, std::memory_order_relaxed);
      first = clock.now();
      continue;
    }
    if ((signal == SIGTERM || signal == SIGINT) && clock.now() - first >= pause_) end_by(signal);
  }
}

void StopSignal::end_by(int signal) {
  std::signal(signal, SIG_DFL);
  pthread_sigmask(SIG_UNBLOCK, &stopping_, nullptr);
  raise(signal);
  std::_Exit(128 + signal);  // the first process of a container gets no default actions
}

std::string_view name_of_signal(int signal) {
  const auto* const entry = std::ranges::find(stop_signals, signal, &std::pair<int, std::string_view>::first);
  return entry == std::end(stop_signals) ? "a signal" : entry->second;
}

}  // namespace tutti::tools
