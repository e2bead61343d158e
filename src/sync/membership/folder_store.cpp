#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <filesystem>

#include "base/error.hpp"
#include "membership/stores.hpp"
#include "net/handshake.hpp"
#include "transport/descriptor.hpp"

namespace tutti::membership {
namespace {

/// A store with one file per key. A value is written to a temporary file, which is then hard-linked to the
/// name of the key. link() never replaces a file, and is atomic on NFS too.
class FolderStore final : public Store {
 public:
  explicit FolderStore(const std::string& path) : path_(std::filesystem::absolute(path).lexically_normal()) {
    if (!path_.has_filename()) path_ = path_.parent_path();
    std::error_code error;
    std::filesystem::create_directories(path_.parent_path(), error);
    // The store has the tokens with which ranks authenticate.
    if (mkdir(path_.c_str(), 0700) != 0 && (errno != EEXIST || !std::filesystem::is_directory(path_, error)))
      fail("create", path_);
  }

  std::string propose(const std::string& key, const std::string& value) override {
    const std::filesystem::path draft = path_ / ("draft-" + net::make_token().substr(0, 16));
    try {
      write(draft, value);
      if (link(draft.c_str(), file_of(key).c_str()) != 0 && errno != EEXIST) fail("link", file_of(key));
    } catch (const SystemError&) {
      unlink(draft.c_str());
      throw;
    }
    unlink(draft.c_str());
    // NFS can report EEXIST for a link that has succeeded, so the content of the file decides who has won.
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
    const std::string reason = base::errno_text(errno);
    base::fail<SystemError>("cannot {} '{}' of the store: {}", action, path.string(), reason);
  }

  static void write(const std::filesystem::path& path, std::string_view rest) {
    const transport::Descriptor file(open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
    if (!file) fail("create", path);
    while (!rest.empty()) {
      const ssize_t bytes = ::write(file.number(), rest.data(), rest.size());
      if (bytes < 0 && errno != EINTR) fail("write", path);
      rest.remove_prefix(static_cast<std::size_t>(std::max<ssize_t>(bytes, 0)));
    }
    // Flush first. Otherwise other nodes, or this node after a crash, could find the key without its value.
    if (fsync(file.number()) != 0) fail("write", path);
  }

  std::filesystem::path file_of(const std::string& key) const {
    std::string name;
    for (const char letter : key)
      name += letter == '/' ? "." : letter == '.' ? "%2E" : letter == '%' ? "%25" : std::string(1, letter);
    return path_ / ("key-" + name);
  }

  std::filesystem::path path_;
};

}  // namespace

std::shared_ptr<Store> open_folder_store(const std::string& path) {
  return std::make_shared<FolderStore>(path);
}

}  // namespace tutti::membership
