#include "base/create_once.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <random>

#include "base/error.hpp"

namespace tutti::base {
namespace {

/// Returns false and leaves errno set if that fails.
bool write_durably(int file, std::string_view rest) {
  while (!rest.empty()) {
    const ssize_t bytes = write(file, rest.data(), rest.size());
    if (bytes < 0 && errno != EINTR) return false;
    rest.remove_prefix(static_cast<std::size_t>(std::max<ssize_t>(bytes, 0)));
  }
  // Otherwise other nodes, or this node after a crash, could find the name without the content.
  return fsync(file) == 0;
}

}  // namespace

void create_once(const std::filesystem::path& path, std::string_view content) {
  std::random_device device;
  const std::filesystem::path draft =
      path.parent_path() / fmt::format("draft-{:08x}{:08x}", device(), device());
  const int file = open(draft.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
  int error = file >= 0 && write_durably(file, content) ? 0 : errno;
  if (file >= 0) close(file);
  // link() never replaces a file, and is atomic on NFS too.
  if (error == 0 && link(draft.c_str(), path.c_str()) != 0 && errno != EEXIST) error = errno;
  unlink(draft.c_str());
  if (error != 0) fail<SystemError>("cannot create '{}': {}", path.string(), errno_text(error));
}

}  // namespace tutti::base
