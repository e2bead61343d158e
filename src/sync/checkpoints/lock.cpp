#include "checkpoints/lock.hpp"

#include <fcntl.h>
#include <sys/file.h>

#include <cerrno>
#include <thread>

#include "base/error.hpp"

namespace tutti::checkpoints {
namespace {

constexpr const char* lock_name = ".lock";

bool is_held_by_other(const transport::Descriptor& file, int operation) {
  return flock(file.number(), operation | LOCK_NB) != 0 && errno == EWOULDBLOCK;
}

}  // namespace

// On NFS, a shared lock needs a file that is open for reading, and an exclusive lock one for writing.
Lock::Lock(const std::filesystem::path& folder, Mode mode, Seconds patience)
    : file_(open((folder / lock_name).c_str(), O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0666)) {
  if (!file_) {
    const int error = errno;
    base::fail<SystemError>("cannot write '{}': {}", (folder / lock_name).string(), base::errno_text(error));
  }
  constexpr Seconds interval{0.05};
  for (; is_held_by_other(file_, mode == Mode::shared ? LOCK_SH : LOCK_EX); patience -= interval) {
    if (patience <= Seconds(0)) {
      file_ = {};
      return;
    }
    std::this_thread::sleep_for(interval);
  }
}

bool is_locked(const std::filesystem::path& folder, bool also_shared) {
  const transport::Descriptor file(
      open((folder / lock_name).c_str(), (also_shared ? O_RDWR : O_RDONLY) | O_NOFOLLOW | O_CLOEXEC));
  return file && is_held_by_other(file, also_shared ? LOCK_EX : LOCK_SH);
}

}  // namespace tutti::checkpoints
