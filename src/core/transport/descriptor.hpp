#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>

namespace tutti::transport {

class SharedMemory;

/// Owns a file descriptor and closes it in the destructor.
class Descriptor {
 public:
  /// No descriptor: converts to false.
  Descriptor() = default;

  explicit Descriptor(int number) : number_(number) {}

  Descriptor(Descriptor&& other) noexcept;
  Descriptor& operator=(Descriptor&& other) noexcept;
  Descriptor(const Descriptor&) = delete;
  Descriptor& operator=(const Descriptor&) = delete;
  ~Descriptor();

  int number() const { return number_; }

  explicit operator bool() const { return number_ >= 0; }

 private:
  int number_ = -1;
};

/// Creates a memfd, whose memory is zero. Throws SystemError if less than `bytes` are available; see
/// make_process_memory_factory() for `limit`.
Descriptor create_memory(std::size_t bytes, std::uint64_t limit = 0, const std::string& name = "tutti");
/// Opens a descriptor of another process through /proc, if it is a memfd with this name. The numbers come
/// from a peer, so nothing else is ever opened. Otherwise sets errno and returns no descriptor.
Descriptor open_memory(std::int64_t process, std::int64_t descriptor, const std::string& name = "tutti");
/// Reserves a part of a memfd, so that later writes cannot fail. Throws SystemError if there is too little
/// memory.
void reserve_memory(const Descriptor& memory, std::size_t begin, std::size_t bytes);
/// Maps the first `bytes` of a memfd into this process. Throws SystemError.
std::shared_ptr<SharedMemory> map_memory(const Descriptor& memory, std::size_t bytes);

/// Sends a file descriptor to other processes of the same user and machine. It listens on an abstract Unix
/// socket.
class DescriptorServer {
 public:
  /// Creates the socket. Throws SystemError, also if another socket has the name.
  explicit DescriptorServer(std::string name = random_name());

  /// Returns a name that nobody can guess.
  static std::string random_name();
  /// Whether random_name() could return this one.
  static bool is_random_name(std::string_view name);

  /// Name of the socket, for connect_to().
  const std::string& name() const { return name_; }

  /// The socket, which is readable while a process waits for its connection.
  const Descriptor& socket() const { return listener_; }

  /// Waits for a connection, sends `descriptor` through it, and returns it. Returns nothing after 5 seconds
  /// without a connection, and no descriptor if the other process has another user.
  std::optional<Descriptor> serve_next(int descriptor) const;

  /// Sends `descriptor` to this number of processes, which have already connected. Processes of other users
  /// receive nothing and do not count. Returns early if there is no further connection within 5 seconds.
  void serve(int descriptor, int callers) const;

 private:
  std::string name_;
  Descriptor listener_;
};

/// Connects to a DescriptorServer. Returns no descriptor if there is no such server of the same user.
Descriptor connect_to(const std::string& name);
/// Receives the descriptor from the server. Returns no descriptor if none arrives within 5 seconds.
Descriptor receive_from(const Descriptor& connection);

}  // namespace tutti::transport
