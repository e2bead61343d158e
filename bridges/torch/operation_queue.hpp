#pragma once

#include <cstddef>
#include <ctime>
#include <exception>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <set>

#include "mutex.hpp"

namespace tutti::pytorch {

/// Executes the operations of a group one at a time, in an order that is the same on all ranks. Thread-safe.
///
/// The difficulty is callbacks that start further operations, as those of PyTorch's PowerSGD hook do. A
/// callback runs inside Future.then() if its operation is already complete, and otherwise later on a thread
/// of this queue, while the program starts other operations. Which of the two happens differs between ranks.
/// So when the program asks for a future, reserve() puts a *placeholder* at the end of the queue. Operations
/// that the callbacks start go in front of it, and those behind it wait until the callbacks have returned.
/// The order is then always the one that results if the callbacks run inside then().
///
/// A callback may also wait for an operation behind its placeholder, which then moves right behind that
/// operation: a place that is again the same on all ranks. Waits on futures and Python's locks cannot be seen
/// from here, so the placeholder is removed if the callback is blocked for a second.
///
/// Worker threads are started on demand, so a blocked callback never occupies the last one. Another thread
/// can always run the next operation or time it out.
class OperationQueue : public std::enable_shared_from_this<OperationQueue> {
 public:
  class Call;

 private:
  struct Entry {
    std::shared_ptr<Call> call;
    bool is_placeholder = false;
  };

  using Position = std::list<Entry>::iterator;

 public:
  /// One operation. Its functions must not throw.
  class Call {
   public:
    /// Executes the operation. If the argument is not null, it must fail with that error instead.
    std::function<void(std::exception_ptr)> execute;
    /// Called afterwards, to run the callbacks of the program.
    std::function<void()> notify;
    Clock::time_point deadline;

   private:
    friend OperationQueue;
    enum class State { pending, notifying, complete };

    // The mutex of the queue guards these.
    State state_ = State::pending;
    std::optional<Position> placeholder_;
    clockid_t cpu_clock_ = {};  ///< of the thread that runs notify()
  };

  /// Adds a call. Returns false if the queue is closed.
  [[nodiscard]] bool add(const std::shared_ptr<Call>& call);

  /// Calls `execute` on this thread if a call that was added now would be the next to run, and returns
  /// whether it did. This is the path of blocking calls, which need no handle that other threads can wait
  /// for.
  template <class Execute>
  [[nodiscard]] bool run_if_idle(const Execute& execute) {
    if (!try_begin_inline()) return false;
    const std::unique_ptr<OperationQueue, void (*)(OperationQueue*)> guard(
        this, [](OperationQueue* queue) { queue->end_inline(); });
    execute();
    return true;
  }

  /// Adds the placeholder of a call, unless it has one or is complete.
  void reserve(const std::shared_ptr<Call>& call);
  /// Waits until a call has been executed, and returns false if `until` has passed before. As with Gloo, it
  /// also waits for the callbacks, but not beyond the deadline of the call, and not inside a callback.
  bool wait(const Call& call, Clock::time_point until);
  /// Waits until the threads of the queue have nothing left to do, or `until` has passed. Returns at once on
  /// one of these threads.
  void drain(Clock::time_point until);
  /// Returns whether a call is queued or being executed. Callbacks do not count.
  bool has_pending_calls();
  /// Refuses further calls, except those of callbacks that are still to run.
  void close();

 private:
  /// What the callback that holds up the queue was last seen doing.
  struct Progress {
    std::chrono::nanoseconds cpu_time;
    Clock::time_point seen;  ///< when `cpu_time` was first read
  };

  bool try_begin_inline();
  void end_inline();
  void run_thread();
  /// Executes a queued call and its callbacks. Releases the mutex meanwhile.
  void run(Position position) TUTTI_TORCH_REQUIRES(mutex_);
  /// Returns the call that a thread should run now, or the end of the queue.
  Position next_call() TUTTI_TORCH_REQUIRES(mutex_);
  /// Returns the latest time at which next_call() must be polled again. Requires a queued call.
  Clock::time_point next_check() const TUTTI_TORCH_REQUIRES(mutex_);
  /// Returns the call whose running callbacks block the queue, or null.
  Call* blocking_call() const TUTTI_TORCH_REQUIRES(mutex_);
  bool is_blocked(const Call& call) TUTTI_TORCH_REQUIRES(mutex_);
  /// Returns the entry in front of which this thread adds entries.
  Position insertion_point() TUTTI_TORCH_REQUIRES(mutex_);
  /// Avoids a deadlock when a callback waits for `call`, which is queued after the callback's placeholder:
  /// moves the placeholder to just after `call`. Does nothing outside a callback.
  void move_placeholder_behind(const Call& call) TUTTI_TORCH_REQUIRES(mutex_);
  void remove_placeholder(Call& call) TUTTI_TORCH_REQUIRES(mutex_);
  /// Makes a free thread look at the queue, if it contains calls.
  void wake_thread() TUTTI_TORCH_REQUIRES(mutex_);

  Mutex mutex_;
  std::condition_variable has_work_;   ///< wakes free threads
  std::condition_variable has_ended_;  ///< wakes wait() and drain()
  std::list<Entry> entries_ TUTTI_TORCH_GUARDED_BY(mutex_);
  std::multiset<Clock::time_point> deadlines_ TUTTI_TORCH_GUARDED_BY(mutex_);  ///< of the queued calls
  /// When a free thread will wake up by itself, if one is known to.
  std::optional<Clock::time_point> next_wakeup_ TUTTI_TORCH_GUARDED_BY(mutex_);
  std::optional<Progress> progress_ TUTTI_TORCH_GUARDED_BY(mutex_);
  /// Set when a deadline has passed in the queue. All further calls fail with it: if this rank only skipped
  /// one, the others would combine its next operation with the wrong one of theirs.
  std::exception_ptr failure_ TUTTI_TORCH_GUARDED_BY(mutex_);
  std::size_t free_threads_ TUTTI_TORCH_GUARDED_BY(mutex_) = 0;
  std::size_t busy_threads_ TUTTI_TORCH_GUARDED_BY(mutex_) = 0;
  bool is_executing_ TUTTI_TORCH_GUARDED_BY(mutex_) = false;  ///< whether a call uses the communicator
  bool is_closed_ TUTTI_TORCH_GUARDED_BY(mutex_) = false;
};

}  // namespace tutti::pytorch
