#pragma once

#include <condition_variable>
#include <functional>
#include <limits>
#include <mutex>

#include "base/clock.hpp"

namespace tutti::base {

/// The clock, the threads and the waits of the operating system. Code that starts threads and blocks only
/// through this class also runs in a simulation, which overrides it with virtual time; see
/// tests/support/simulation.hpp. A thread must hold no other mutex while it blocks here.
class Scheduler : public Clock {
 public:
  /// Blocks until a thread has ended. Must be called exactly once.
  using Join = std::function<void()>;

  static constexpr Seconds forever{std::numeric_limits<double>::infinity()};

  Seconds now() const override;

  /// Runs `body` on a new thread.
  [[nodiscard]] virtual Join start(std::function<void()> body);
  virtual void sleep(Seconds duration);
  /// Releases `lock` until `signal` is notified or `timeout` has passed. Spurious wakeups are possible.
  virtual void wait(std::condition_variable& signal, std::unique_lock<std::mutex>& lock, Seconds timeout);
  /// Wakes all threads that wait for `signal`.
  virtual void notify(std::condition_variable& signal);

  /// Waits until `condition()` is true. Returns false on timeout.
  template <class Condition>
  bool wait_until(std::condition_variable& signal, std::unique_lock<std::mutex>& lock, Seconds timeout,
                  const Condition& condition) {
    const Seconds deadline = now() + timeout;
    while (!condition()) {
      const Seconds time = now();
      if (time >= deadline) return false;
      wait(signal, lock, deadline - time);
    }
    return true;
  }
};

}  // namespace tutti::base
