#include "base/file.hpp"

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <filesystem>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/non_copyable.hpp"

namespace tutti::base {
namespace {

/// Writes all bytes to a file descriptor. Returns false and sets errno if that fails.
bool write_all(int file, std::span<const std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t n = write(file, bytes.data(), bytes.size());
    if (n < 0 && errno == EINTR) continue;
    if (n <= 0) return false;
    bytes = bytes.subspan(static_cast<std::size_t>(n));
  }
  return true;
}

void require_readable_or_missing(const std::filesystem::path& path, const std::error_code& error) {
  const int number = error.value();
  if (number != 0 && number != ENOENT && number != ENOTDIR && number != EACCES)
    fail<SystemError>("cannot read '{}': {}", path.string(), errno_text(number));
}

/// Removes temporary files that processes of this host have left because they were killed. It looks at a
/// limited number of entries, so that writing many files to one directory takes linear time.
void remove_abandoned(const std::filesystem::path& path) {
  constexpr int max_entries = 100;
  const std::string begin = fmt::format("{}.{}.", path.filename().string(), host_name());
  std::error_code error;  // the next write tries again
  std::filesystem::directory_iterator next(path.has_parent_path() ? path.parent_path() : ".", error);
  for (int seen = 0; !error && next != end(next) && seen < max_entries; ++seen, next.increment(error)) {
    const std::string name = next->path().filename().string();
    if (!name.starts_with(begin) || !name.ends_with(".new")) continue;
    const int process = std::atoi(name.c_str() + begin.size());
    std::error_code ignored;
    if (process > 0 && kill(process, 0) != 0 && errno == ESRCH)
      std::filesystem::remove(next->path(), ignored);
  }
}

}  // namespace

void write_atomically(const std::string& path, const std::vector<std::span<const std::byte>>& parts) {
  stream_atomically(path, [&](const ByteWriter& write) {
    for (const auto part : parts) write(part);
  });
}

void stream_atomically(const std::string& path, const std::function<void(const ByteWriter&)>& contents,
                       std::span<const std::byte> start) {
  const std::string temporary = fmt::format("{}.{}.{}.new", path, host_name(), process_id());
  remove_abandoned(path);
  // Others who can write to the folder may have put a link under this name. O_EXCL never follows one.
  unlink(temporary.c_str());
  const int file = open(temporary.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
  if (file < 0) fail<SystemError>("cannot create '{}': {}", temporary, errno_text(errno));
  int error = 0;
  const auto note = [&error](bool ok) {
    if (!ok && error == 0) error = errno;
  };
  constexpr off_t writeback_bytes = 8 << 20;
  off_t written_back = 0;
  off_t size = 0;
  try {
    contents([&](std::span<const std::byte> bytes) {
      if (error == 0) note(write_all(file, bytes));
      size += static_cast<off_t>(bytes.size());
      if (error != 0 || size - written_back < writeback_bytes) return;
      // The disk then works while the rest is produced. This call does not wait, so fsync() reports any
      // error.
      sync_file_range(file, written_back, size - written_back, SYNC_FILE_RANGE_WRITE);
      written_back = size;
    });
  } catch (...) {
    close(file);
    std::remove(temporary.c_str());
    throw;
  }
  if (error == 0 && !start.empty()) note(lseek(file, 0, SEEK_SET) == 0 && write_all(file, start));
  if (error == 0) note(fsync(file) == 0);
  note(close(file) == 0);
  const bool written = error == 0;
  if (written) note(std::rename(temporary.c_str(), path.c_str()) == 0);
  if (error == 0) return;
  std::remove(temporary.c_str());
  fail<SystemError>("cannot {} '{}': {}", written ? "rename" : "write", temporary, errno_text(error));
}

std::shared_ptr<const std::string_view> map_file(const std::string& path) {
  /// Ends the access to the file with the last user.
  struct MappedFile : private base::NonCopyable {
    ~MappedFile() {
      if (at != MAP_FAILED) munmap(at, contents.size());
    }

    void* at = MAP_FAILED;
    std::string_view contents;
  };

  std::error_code ignored;
  require(!std::filesystem::is_directory(path, ignored), "'{}' is a directory, not a file", path);
  const int file = open(path.c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) fail<InvalidArgument>("cannot open '{}': {}", path, errno_text(errno));
  const auto mapped = std::make_shared<MappedFile>();

  struct stat status {};

  int error = fstat(file, &status) == 0 ? 0 : errno;
  const auto size = static_cast<std::size_t>(status.st_size);
  if (size > 0) {  // mmap() refuses empty files
    mapped->at = mmap(nullptr, size, PROT_READ, MAP_PRIVATE, file, 0);
    if (mapped->at == MAP_FAILED) error = errno;
  }
  close(file);
  if (error != 0) fail<SystemError>("cannot read '{}': {}", path, errno_text(error));
  if (size > 0) mapped->contents = {static_cast<const char*>(mapped->at), size};
  return {mapped, &mapped->contents};
}

std::filesystem::file_status status_of(const std::filesystem::path& path) {
  std::error_code error;
  const std::filesystem::file_status status = std::filesystem::status(path, error);
  require_readable_or_missing(path, error);
  return status;
}

std::vector<std::filesystem::directory_entry> list_folder(const std::filesystem::path& folder) {
  std::vector<std::filesystem::directory_entry> entries;
  std::error_code error;
  for (std::filesystem::directory_iterator next(folder, error), end; !error && next != end;
       next.increment(error))
    entries.push_back(*next);
  require_readable_or_missing(folder, error);
  return entries;
}

void require_writable(const std::string& path) {
  std::error_code error;
  if (std::filesystem::is_directory(path, error)) fail<SystemError>("'{}' is a directory, not a file", path);
  const std::filesystem::path folder = std::filesystem::absolute(path).parent_path();
  std::filesystem::create_directories(folder, error);
  if (error) fail<SystemError>("cannot create the directory '{}': {}", folder.string(), error.message());
  const std::string trial = fmt::format("{}.{}.{}.trial", path, host_name(), process_id());
  write_atomically(trial, {std::as_bytes(std::span("trial"))});
  std::filesystem::remove(trial, error);
}

}  // namespace tutti::base
