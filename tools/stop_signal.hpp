#pragma once

#include <atomic>
#include <csignal>
#include <string_view>
#include <thread>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"

namespace tutti::tools {

/// Exit status of a program that a signal has stopped early, and that can be continued. It is EX_TEMPFAIL of
/// <sysexits.h>, which means "try again later".
constexpr int stopped_early = 75;

/// Returns the signals that StopSignal reports. They leave out the signals that this process ignores, since a
/// blocked signal would be delivered to sigwait() even then.
sigset_t active_stop_signals();

/// Reports signals that ask this process to stop, so that it can save its state first: SIGTERM, SIGINT
/// (Ctrl-C), SIGHUP (closed terminal), SIGUSR1, SIGUSR2 and SIGXCPU (from schedulers before a time limit). A
/// later SIGTERM or SIGINT ends the process at once. Signals that were ignored before, as by nohup, have no
/// effect.
///
/// The constructor blocks these signals in this thread, and threads that it creates later inherit that. So
/// create this object before any other thread. The signals stay blocked after its destruction, because a late
/// signal must not change the exit status of a successful run.
class StopSignal : private base::NonCopyable {
 public:
  /// Throws SystemError if signals cannot be blocked.
  StopSignal();
  ~StopSignal();

  /// Set while the process waits for other ranks and has nothing to save. If it is still waiting a second
  /// after SIGTERM, SIGINT or SIGHUP, the signal terminates it.
  void set_waiting(bool waits) { waits_.store(waits, std::memory_order_relaxed); }

  /// Returns true after the first signal.
  bool requested() const { return received() != 0; }

  /// Returns the number of the first signal; 0 if there was none.
  int received() const { return received_.load(std::memory_order_relaxed); }

 private:
  void watch();
  void terminate_with(int signal);

  Seconds debounce_;  ///< repeated signals are ignored for this long after the first
  std::atomic<int> received_{0};
  std::atomic<bool> shutdown_{false};
  std::atomic<bool> waits_{false};
  sigset_t signals_ = active_stop_signals();
  std::thread watcher_;
};

/// Returns the name of a signal that StopSignal reports, such as "SIGTERM".
std::string_view name_of_signal(int signal);

}  // namespace tutti::tools
