#include "transport/descriptor.hpp"

#include <fmt/format.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <utility>

#include "base/error.hpp"
#include "base/non_copyable.hpp"

namespace tutti::transport {
namespace {

constexpr std::string_view random_prefix = "tutti-";

/// Returns the address of an abstract socket: a zero byte, then the name. Such a socket needs no file, and
/// disappears with its last descriptor.
std::pair<sockaddr_un, socklen_t> address_of(const std::string& name) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::size_t length = std::min(name.size(), sizeof(address.sun_path) - 1);
  std::memcpy(address.sun_path + 1, name.data(), length);
  return {address, static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length)};
}

/// Limits each blocking call on a socket to 5 seconds.
void limit_waiting(int socket) {
  const timeval limit{5, 0};
  setsockopt(socket, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
  setsockopt(socket, SOL_SOCKET, SO_SNDTIMEO, &limit, sizeof limit);
}

/// A message of one byte with a file descriptor, for sendmsg() and recvmsg().
struct DescriptorMessage : private base::NonCopyable {
  DescriptorMessage() {
    header.msg_iov = &data;
    header.msg_iovlen = 1;
    header.msg_control = control.data();
    header.msg_controllen = control.size();
  }

  char byte = 1;
  iovec data{&byte, 1};
  alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
  msghdr header{};  ///< refers to the other members
};

/// Whether the process at the other end of a connection has the same user.
bool same_user(int connection) {
  ucred credentials{};
  socklen_t size = sizeof credentials;
  return getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &credentials, &size) == 0 &&
         credentials.uid == geteuid();
}

}  // namespace

Descriptor::Descriptor(Descriptor&& other) noexcept : number_(std::exchange(other.number_, -1)) {}

Descriptor& Descriptor::operator=(Descriptor&& other) noexcept {
  std::swap(number_, other.number_);
  return *this;
}

Descriptor::~Descriptor() {
  if (number_ >= 0) close(number_);
}

DescriptorServer::DescriptorServer(std::string name)
    : name_(std::move(name)), listener_(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
  if (!listener_) base::fail<SystemError>("cannot create a Unix socket: {}", base::errno_text(errno));
  const auto [address, length] = address_of(name_);
  if (bind(listener_.number(), reinterpret_cast<const sockaddr*>(&address), length) != 0 ||
      listen(listener_.number(), SOMAXCONN) != 0)
    base::fail<SystemError>("cannot listen on a Unix socket: {}", base::errno_text(errno));
  limit_waiting(listener_.number());
}

std::string DescriptorServer::random_name() {
  std::array<std::uint64_t, 2> random{};
  if (getrandom(random.data(), sizeof random, 0) != sizeof random)
    base::fail<SystemError>("cannot get a random name for shared memory: {}", base::errno_text(errno));
  return fmt::format("{}{:016x}{:016x}", random_prefix, random[0], random[1]);
}

bool DescriptorServer::is_random_name(std::string_view name) {
  return name.size() == random_prefix.size() + 32 && name.starts_with(random_prefix) &&
         name.find_first_not_of("0123456789abcdef", random_prefix.size()) == std::string_view::npos;
}

std::optional<Descriptor> DescriptorServer::serve_next(int descriptor) const {
  Descriptor connection(accept4(listener_.number(), nullptr, nullptr, SOCK_CLOEXEC));
  if (!connection && errno != EINTR) return std::nullopt;
  if (!connection || !same_user(connection.number())) return Descriptor();
  DescriptorMessage message;
  cmsghdr* header = CMSG_FIRSTHDR(&message.header);
  header->cmsg_level = SOL_SOCKET;
  header->cmsg_type = SCM_RIGHTS;
  header->cmsg_len = CMSG_LEN(sizeof descriptor);
  std::memcpy(CMSG_DATA(header), &descriptor, sizeof descriptor);
  sendmsg(connection.number(), &message.header, MSG_NOSIGNAL);
  return connection;
}

void DescriptorServer::serve(int descriptor, int callers) const {
  while (callers > 0) {
    const std::optional<Descriptor> connection = serve_next(descriptor);
    if (!connection) return;
    if (*connection) --callers;
  }
}

Descriptor connect_to(const std::string& name) {
  Descriptor connection(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0));
  const auto [address, length] = address_of(name);
  if (!connection || connect(connection.number(), reinterpret_cast<const sockaddr*>(&address), length) != 0 ||
      !same_user(connection.number()))
    return Descriptor();
  limit_waiting(connection.number());
  return connection;
}

Descriptor receive_from(const Descriptor& connection) {
  DescriptorMessage message;
  if (recvmsg(connection.number(), &message.header, MSG_CMSG_CLOEXEC) != 1) return Descriptor();
  const cmsghdr* header = CMSG_FIRSTHDR(&message.header);
  if (header == nullptr || header->cmsg_type != SCM_RIGHTS || header->cmsg_len != CMSG_LEN(sizeof(int)))
    return Descriptor();
  int number = -1;
  std::memcpy(&number, CMSG_DATA(header), sizeof number);
  return Descriptor(number);
}

}  // namespace tutti::transport
