#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <filesystem>

#include "base/create_once.hpp"
#include "base/error.hpp"
#include "membership/stores.hpp"
#include "transport/descriptor.hpp"

namespace tutti::membership {
namespace {

/// A store with one file per key, which only its user can read.
class FolderStore final : public BuiltInStore {
 public:
  explicit FolderStore(const std::string& path) : path_(std::filesystem::absolute(path).lexically_normal()) {
    if (!path_.has_filename()) path_ = path_.parent_path();
    std::error_code error;
    std::filesystem::create_directories(path_.parent_path(), error);
    // The store has the tokens with which ranks authenticate.
    if (mkdir(path_.c_str(), 0700) != 0 && (errno != EEXIST || !std::filesystem::is_directory(path_, error)))
      fail("create", path_);

    struct stat status {};

    if (stat(path_.c_str(), &status) != 0) fail("open", path_);
    is_private_ = status.st_uid == geteuid() && (status.st_mode & (S_IWGRP | S_IWOTH)) == 0;
  }

  bool is_private() const override { return is_private_; }

  std::string propose(const std::string& key, const std::string& value) override {
    base::create_once(file_of(key), value);
    std::optional<std::string> winner = find(key);
    if (!winner) base::fail<SystemError>("'{}' of the store has vanished", file_of(key).string());
    return std::move(*winner);
  }

  std::optional<std::string> find(const std::string& key) override {
    // NFS caches missing names for up to a minute. Opening the directory makes the client refresh that cache.
    const transport::Descriptor folder(open(path_.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC));
    if (!folder) fail("open", path_);
    // Whoever can write to the store must not lead this process to another file, or block it with a FIFO.
    const transport::Descriptor file(
        open(file_of(key).c_str(), O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC));
    if (!file && errno == ENOENT) return std::nullopt;
    if (!file) fail("open", file_of(key));
    std::string value;
    std::array<char, 4096> buffer{};
    while (const ssize_t bytes = read(file.number(), buffer.data(), buffer.size())) {
      if (bytes < 0 && errno != EINTR) fail("read", file_of(key));
      value.append(buffer.data(), static_cast<std::size_t>(std::max<ssize_t>(bytes, 0)));
      if (value.size() > max_value_bytes)
        base::fail<SystemError>("'{}' of the store has more than {} bytes, so tutti has not written it",
                                file_of(key).string(), max_value_bytes);
    }
    return value;
  }

 private:
  [[noreturn]] static void fail(const char* action, const std::filesystem::path& path) {
    const int error = errno;
    const std::string reason = base::errno_text(error);

    struct stat status {};

    // Unlike an outage, this will not pass.
    base::require(error != EACCES || lstat(path.c_str(), &status) != 0 || status.st_uid == geteuid(),
                  "'{}' of the store belongs to another user; give each run its own store", path.string());
    base::fail<SystemError>("cannot {} '{}' of the store: {}", action, path.string(), reason);
  }

  std::filesystem::path file_of(const std::string& key) const {
    std::string name;
    for (const char letter : key)
      name += letter == '/' ? "." : letter == '.' ? "%2E" : letter == '%' ? "%25" : std::string(1, letter);
    return path_ / ("key-" + name);
  }

  std::filesystem::path path_;
  bool is_private_ = false;
};

}  // namespace

std::shared_ptr<Store> open_folder_store(const std::string& path) {
  return std::make_shared<FolderStore>(path);
}

}  // namespace tutti::membership
