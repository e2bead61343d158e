#pragma once

#include <mutex>

#include "base/non_copyable.hpp"

// Attributes for Clang's -Wthread-safety (https://clang.llvm.org/docs/ThreadSafetyAnalysis.html). The mutexes
// of libstdc++ do not have them, hence the two wrappers below.
#if defined(__clang__)
#define TUTTI_THREAD_ATTRIBUTE(attribute) __attribute__((attribute))
#else
#define TUTTI_THREAD_ATTRIBUTE(attribute)
#endif
/// The member may be used only while the mutex is held.
#define TUTTI_GUARDED_BY(mutex) TUTTI_THREAD_ATTRIBUTE(guarded_by(mutex))
/// The caller must hold the mutex.
#define TUTTI_REQUIRES(mutex) TUTTI_THREAD_ATTRIBUTE(requires_capability(mutex))
/// The caller must not hold the mutex, because the function locks it.
#define TUTTI_EXCLUDES(mutex) TUTTI_THREAD_ATTRIBUTE(locks_excluded(mutex))

namespace tutti::base {

/// A std::mutex whose use Clang can check.
class TUTTI_THREAD_ATTRIBUTE(capability("mutex")) Mutex {
 public:
  void lock() TUTTI_THREAD_ATTRIBUTE(acquire_capability()) { mutex_.lock(); }

  void unlock() TUTTI_THREAD_ATTRIBUTE(release_capability()) { mutex_.unlock(); }

  bool try_lock() TUTTI_THREAD_ATTRIBUTE(try_acquire_capability(true)) { return mutex_.try_lock(); }

 private:
  std::mutex mutex_;
};

/// Holds a Mutex until the end of its scope.
class TUTTI_THREAD_ATTRIBUTE(scoped_lockable) Lock : private NonCopyable {
 public:
  explicit Lock(Mutex& mutex) TUTTI_THREAD_ATTRIBUTE(acquire_capability(mutex)) : mutex_(mutex) {
    mutex.lock();
  }

  /// Takes over a mutex that try_lock() has acquired.
  Lock(Mutex& mutex, std::adopt_lock_t /*held*/) TUTTI_REQUIRES(mutex) : mutex_(mutex) {}

  ~Lock() TUTTI_THREAD_ATTRIBUTE(release_capability()) { mutex_.unlock(); }

 private:
  Mutex& mutex_;
};

}  // namespace tutti::base
