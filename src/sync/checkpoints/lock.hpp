#pragma once

#include <cstdint>
#include <filesystem>

#include "base/clock.hpp"
#include "transport/descriptor.hpp"

namespace tutti::checkpoints {

/// How long it is worth waiting for a lock. An NFS 4 server keeps the lock of a dead node until its lease
/// expires, on Linux after 90 s.
inline constexpr Seconds lock_timeout{120};

/// Keeps other runs from writing to a directory. The kernel releases the lock when the process ends. On a
/// network file system without locks, nothing protects the directory.
class Lock {
 public:
  /// The workers of an elastic run share the lock, since a worker that is frozen cannot release it.
  enum class Mode : std::uint8_t { exclusive, shared };

  /// Waits up to `patience` for the lock. Throws SystemError if the lock file cannot be created.
  Lock(const std::filesystem::path& folder, Mode mode, Seconds patience);

  /// False if another process has kept the lock.
  explicit operator bool() const { return static_cast<bool>(file_); }

 private:
  transport::Descriptor file_;
};

/// Whether a process has a Lock for this directory. Shared ones count only with `also_shared`.
bool is_locked(const std::filesystem::path& folder, bool also_shared = false);

}  // namespace tutti::checkpoints
