#pragma once

#include <atomic>
#include <condition_variable>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "base/wait.hpp"
#include "collectives/call.hpp"

namespace tutti::collectives {

/// How long an operation has made no progress.
struct IdleTime {
  Seconds since{0};            ///< time of the first check after the last progress
  std::uint32_t turns = 0;     ///< calls of advance() since the last progress
  Seconds next_warning{60.0};  ///< time without progress after which the next warning is due
};

/// A started operation that the program waits for later. Work, in the public API, holds one.
class AsyncOperation {
 public:
  AsyncOperation(std::unique_ptr<Operation> operation, Seconds deadline)
      : operation_(std::move(operation)), order_stream_(operation_->stream_order()), deadline_(deadline) {}

  /// Whether the operation has completed or failed. Thread-safe.
  bool finished() const { return finished_.load(std::memory_order_acquire); }

  /// Whether a finished operation has failed.
  bool failed() const { return failed_.load(std::memory_order_relaxed); }

  /// The error message of a failed operation. It remains after wait() has thrown the error.
  const std::string& reason() const { return reason_; }

 private:
  friend class ProgressEngine;

  std::unique_ptr<Operation> operation_;
  std::function<void()> order_stream_;  ///< see Operation::stream_order()
  Seconds deadline_;                    ///< time on the clock of ProgressEngine; 0 if there is no timeout
  IdleTime idle_;
  std::exception_ptr error_;
  std::string reason_;
  std::atomic<bool> failed_{false};
  std::atomic<bool> finished_{false};
  std::shared_ptr<class ProgressEngine> progress_;
};

/// Selects the threads that advance operations: a background thread, or only those that are inside a call of
/// tutti. In the second case, operations make no progress while the program runs its own code.
enum class ProgressMode : std::uint8_t { background_thread, inside_calls };

/// The progress engine: advances all operations of a process. In tests, each rank has its own.
///
/// The progress lock, a mutex, protects all operations and transports. A thread holds it only while it
/// advances operations, and never while it sleeps or blocks. So a blocking call never stops the background
/// thread, or the other way round.
class ProgressEngine : private base::NonCopyable, public std::enable_shared_from_this<ProgressEngine> {
 public:
  ProgressEngine(std::shared_ptr<const base::Clock> clock, base::BackoffLimits limits, ProgressMode mode);
  ~ProgressEngine();

  /// Sets a function that lets MPI complete pending sends. Waits that do not call MPI themselves call it
  /// periodically. Must be called before the first operation starts.
  void set_poll_library(std::function<void()> poll_library) { poll_library_ = std::move(poll_library); }

  /// Sets a function that sleeps until messages arrive, or for the given time. Must be called before the
  /// first operation starts.
  void set_sleep(std::function<void(Seconds)> sleep) { sleep_ = std::move(sleep); }

  /// Sets a function that receives a warning if an operation has waited for a minute, and then after twice
  /// that time, and so on. Must be called before the first operation starts.
  void set_warning(std::function<void(const std::string&)> warn) { warn_ = std::move(warn); }

  /// Waits until all operations of all communicators have ended.
  void finish_all();

  /// Whether a background thread advances operations.
  bool has_thread() const { return mode_ == ProgressMode::background_thread; }

  /// How often a waiting thread may spin before it yields the processor.
  std::uint32_t spins() const { return limits_.spins; }

  /// Tells that several threads may call MPI at the same time.
  void allow_concurrent_mpi_calls() { concurrent_mpi_calls_ = true; }

  /// Executes an operation and returns when it is complete. Also advances all pending operations. If
  /// `timeout` is 0, it waits without limit. Throws TimeoutError, or the exception of the operation.
  void run(std::unique_ptr<Operation> operation, Seconds timeout);
  /// Does the same without the progress lock. The operation must not use a transport, and nothing else of its
  /// communicator may be pending.
  void run_without_lock(Operation& operation, Seconds timeout);
  /// Waits like run_without_lock(), but without busy-waiting first: it yields the processor, then sleeps.
  void wait_alone(Operation& operation, Seconds timeout);
  /// Starts an operation and returns at once. It makes its first progress inside this call.
  std::shared_ptr<AsyncOperation> add(std::unique_ptr<Operation> operation, Seconds timeout);
  /// Waits until the operation is complete. Throws the exception of a failed operation.
  ///
  /// If the operation has a stream_order(), only the CUDA stream of the caller waits, and this function
  /// returns at once.
  static void wait(AsyncOperation& pending);
  /// Returns whether the operation has finished. If not, first advances all operations once, unless another
  /// thread does.
  static bool test(AsyncOperation& pending);
  /// Ends an operation while an exception unwinds the stack. Waits at most `patience`, then cancels the
  /// operation and reports that to all ranks.
  static void cancel_after(AsyncOperation& pending, Seconds patience);

  /// Returns how often operations were advanced, if another thread is doing that at this moment. If the count
  /// is the same in later calls, that thread is blocked, probably inside an MPI function.
  std::optional<std::uint64_t> turn_of_other_thread();

  /// The progress lock. Other code that uses a transport must hold it, too.
  std::mutex& lock() { return mutex_; }

 private:
  void check_if_idle(Operation& operation, Status turn, IdleTime& idle);
  void warn_if_late(const Operation& operation, Seconds waited, IdleTime& idle) const;
  void count_turn();
  void advance_others(bool polls);
  /// Advances the operation until it returns Status::complete or Status::run_in_caller.
  Status run_with_lock(Operation& operation, Seconds timeout);
  void run_in_caller(Operation& operation);
  bool advance_pending();
  bool advance_all();
  void poll() const;
  bool advance(AsyncOperation& pending);
  void finish(AsyncOperation& pending, std::exception_ptr error);
  void run_thread();
  /// Waits until the operation has finished. Returns false after `patience`; if that is 0, it waits without
  /// limit.
  bool wait_for(AsyncOperation& pending, Seconds patience);

  std::shared_ptr<const base::Clock> clock_;
  base::BackoffLimits limits_;
  ProgressMode mode_;
  std::function<void()> poll_library_;
  std::function<void(Seconds)> sleep_;  ///< see set_sleep(); may be empty
  bool concurrent_mpi_calls_ = false;
  std::function<void(const std::string&)> warn_;
  std::mutex mutex_;
  std::atomic<std::uint64_t> turns_ = 0;  ///< how often operations were advanced; changed under mutex_
  std::vector<std::shared_ptr<AsyncOperation>> pending_;  ///< guarded by mutex_
  std::condition_variable work_;                          ///< wakes the thread when there is an operation
  bool stop_ = false;                                     ///< guarded by mutex_
  std::mutex sleep_mutex_;
  std::condition_variable finished_signal_;  ///< wakes threads in wait_for() when an operation has finished
  std::thread thread_;
};

}  // namespace tutti::collectives
