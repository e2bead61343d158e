#pragma once

#include <chrono>
#include <condition_variable>
#include <mutex>

// Annotations for Clang's -Wthread-safety, which locks_test.py runs. The mutex of libstdc++ has none.
#ifdef __clang__
#define TUTTI_TORCH_LOCKING(annotation) __attribute__((annotation))
#else
#define TUTTI_TORCH_LOCKING(annotation)
#endif
#define TUTTI_TORCH_GUARDED_BY(mutex) TUTTI_TORCH_LOCKING(guarded_by(mutex))
#define TUTTI_TORCH_REQUIRES(mutex) TUTTI_TORCH_LOCKING(requires_capability(mutex))

namespace tutti::pytorch {

using Clock = std::chrono::steady_clock;

/// Converts a timeout to a deadline. As in PyTorch, 0 means no timeout.
inline Clock::time_point deadline_after(std::chrono::milliseconds timeout) {
  // A finite time stands for "never", so that sums cannot overflow.
  constexpr std::chrono::milliseconds never = std::chrono::years(50);
  return Clock::now() + (timeout.count() > 0 && timeout < never ? timeout : never);
}

class TUTTI_TORCH_LOCKING(capability("mutex")) Mutex {
 public:
  void lock() TUTTI_TORCH_LOCKING(acquire_capability()) { mutex_.lock(); }

  void unlock() TUTTI_TORCH_LOCKING(release_capability()) { mutex_.unlock(); }

  /// Releases the mutex until `condition` is notified or the deadline has passed. May return earlier.
  void wait(std::condition_variable& condition, Clock::time_point deadline) TUTTI_TORCH_REQUIRES(this) {
    std::unique_lock lock(mutex_, std::adopt_lock);
    condition.wait_until(lock, deadline);
    lock.release();
  }

 private:
  std::mutex mutex_;
};

class TUTTI_TORCH_LOCKING(scoped_lockable) Lock {
 public:
  explicit Lock(Mutex& mutex) TUTTI_TORCH_LOCKING(acquire_capability(mutex)) : mutex_(mutex) { mutex.lock(); }

  Lock(const Lock&) = delete;
  Lock& operator=(const Lock&) = delete;

  ~Lock() TUTTI_TORCH_LOCKING(release_capability()) { mutex_.unlock(); }

 private:
  Mutex& mutex_;
};

}  // namespace tutti::pytorch
