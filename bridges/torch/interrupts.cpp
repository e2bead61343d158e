#include "interrupts.hpp"

#include <pybind11/pybind11.h>
#include <semaphore.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <csignal>
#include <ctime>
#include <map>
#include <thread>
#include <utility>
#include <vector>

#include "group.hpp"
#include "interruptible_wait.hpp"

namespace tutti::pytorch {
namespace {

using Handler = void (*)(int);

constexpr std::chrono::milliseconds watch_interval{100};
constexpr std::chrono::seconds grace_period{1};

sem_t interrupts;  // a signal handler may post a semaphore, but not notify a condition variable
std::atomic<Handler> python_handler = nullptr;
std::atomic<bool> is_interrupt_pending = false;
std::atomic<bool> has_aborted = false;

constexpr std::string_view abort_reason = "it was interrupted by Ctrl-C (SIGINT)";

/// Python runs pending calls at the same points as signal handlers.
int mark_handled(void* /*unused*/) {
  is_interrupt_pending = false;
  return 0;
}

void on_interrupt(int signal) {
  const int error = errno;
  // The watcher would be too late for this: the main thread may have caught KeyboardInterrupt and left Python
  // again. The function takes a lock that Python holds only while it adds or removes a pending call.
  if (!is_interrupt_pending.exchange(true) && Py_AddPendingCall(mark_handled, nullptr) != 0)
    is_interrupt_pending = false;
  python_handler.load()(signal);
  sem_post(&interrupts);
  errno = error;
}

/// Each call of signal.signal() removes the wrapper, and asyncio and Jupyter make such calls. So this is
/// repeated.
void wrap_handler() {
  struct sigaction found {};

  sigaction(SIGINT, nullptr, &found);
  const Handler handler = found.sa_handler;
  if (handler == SIG_DFL || handler == SIG_IGN || (found.sa_flags & SA_SIGINFO) != 0) return;
  // Only the first handler is ever wrapped. A later one may be that of a library, which calls the wrapper in
  // turn.
  if (Handler first = nullptr; !python_handler.compare_exchange_strong(first, handler) && first != handler)
    return;
  struct sigaction wrapper = found;
  wrapper.sa_handler = on_interrupt;
  sigaction(SIGINT, &wrapper, &found);
  if (found.sa_handler != handler) sigaction(SIGINT, &found, nullptr);  // the program has changed it just now
}

bool will_raise_keyboard_interrupt() {
  if (Py_IsInitialized() == 0) return false;
  const pybind11::gil_scoped_acquire lock;
  try {
    const pybind11::module_ signal = pybind11::module_::import("signal");
    return signal.attr("getsignal")(SIGINT).is(signal.attr("default_int_handler"));
  } catch (const pybind11::error_already_set&) {
    return false;
  }
}

void abort_waits_while_pending() {
  struct Wait {
    std::optional<std::uint64_t> number;
    Clock::time_point since;
  };

  std::map<const Group*, Wait> waits;
  for (; is_interrupt_pending; std::this_thread::sleep_for(watch_interval)) {
    auto aborts = InterruptibleWait::aborts_of_waits_since(Clock::now() - grace_period);
    for (const auto& group : live_groups()) {
      Wait& wait = waits[group.get()];
      if (const auto number = group->current_wait(); number != wait.number) wait = {number, Clock::now()};
      if (wait.number && Clock::now() - wait.since >= grace_period)
        aborts.emplace_back([group](std::string_view reason) { group->abort(reason); });
    }
    for (const auto& abort : aborts) {
      if (!will_raise_keyboard_interrupt() || !is_interrupt_pending) return;
      has_aborted = true;
      abort(abort_reason);
    }
  }
}

[[noreturn]] void watch() {
  for (;;) {
    // glibc 2.28 can wait only by the wall clock. If that is set back, an interrupt still ends the wait.
    const std::chrono::nanoseconds until =
        (std::chrono::system_clock::now() + watch_interval).time_since_epoch();
    const timespec deadline{until.count() / 1'000'000'000, until.count() % 1'000'000'000};
    if (sem_timedwait(&interrupts, &deadline) == 0) abort_waits_while_pending();
    wrap_handler();
  }
}

}  // namespace

void watch_interrupts() {
  static std::atomic<pid_t> watching_process = 0;  // a forked child lacks the thread
  if (watching_process.exchange(getpid()) != getpid()) {
    InterruptibleWait::begin_list();
    sem_init(&interrupts, 0, 0);
    is_interrupt_pending = false;
    std::thread(watch).detach();
  }
  wrap_handler();
}

void throw_if_interrupted() {
  if (!has_aborted.exchange(false)) return;
  const pybind11::gil_scoped_acquire lock;
  if (PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
}

}  // namespace tutti::pytorch
