#include "net/socket.hpp"

#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <memory>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"

namespace tutti::net {
namespace {

/// A socket address in the form of the operating system.
struct SystemAddress {
  sockaddr_storage storage{};
  socklen_t size = sizeof storage;

  sockaddr* get() { return reinterpret_cast<sockaddr*>(&storage); }

  const sockaddr* get() const { return reinterpret_cast<const sockaddr*>(&storage); }

  /// Returns the numeric address.
  Address address() const {
    std::array<char, NI_MAXHOST> host{};
    std::array<char, NI_MAXSERV> port{};
    if (getnameinfo(get(), size, host.data(), host.size(), port.data(), port.size(),
                    NI_NUMERICHOST | NI_NUMERICSERV) != 0)
      return {"unknown", 0};
    Address address{host.data(), 0};
    base::read_number(port.data(), address.port);
    // This is how a socket for both versions shows an IPv4 address.
    constexpr std::string_view mapped = "::ffff:";
    if (address.host.starts_with(mapped) && address.host.find('.') != std::string::npos)
      address.host.erase(0, mapped.size());
    return address;
  }
};

std::vector<SystemAddress> resolve(const Address& address, bool passive) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICSERV | (passive ? AI_PASSIVE : 0);
  const bool any = passive && address.host == "*";
  addrinfo* found = nullptr;
  const int error = getaddrinfo(any ? nullptr : address.host.c_str(), fmt::format("{}", address.port).c_str(),
                                &hints, &found);
  if (error != 0) {
    const std::string why = error == EAI_SYSTEM ? base::errno_text(errno) : gai_strerror(error);
    const std::string text = fmt::format("'{}': {}", address.host, why);
    if (passive) throw SystemError("cannot listen on " + text);
    // A name that does not exist is probably misspelt. After other errors the caller may try again.
    if (error == EAI_NONAME) throw InvalidArgument("cannot find the host " + text + "; check its name");
    throw PeerLostError("cannot find the host " + text);
  }
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(found, freeaddrinfo);
  std::vector<SystemAddress> addresses;
  for (const addrinfo* each = found; each != nullptr; each = each->ai_next) {
    SystemAddress each_address;
    std::memcpy(&each_address.storage, each->ai_addr, each->ai_addrlen);
    each_address.size = each->ai_addrlen;
    addresses.push_back(each_address);
  }
  // An IPv6 socket for all addresses also accepts IPv4 connections, so it is tried first.
  std::ranges::stable_sort(addresses, [&](const SystemAddress& a, const SystemAddress& b) {
    return any && a.storage.ss_family == AF_INET6 && b.storage.ss_family != AF_INET6;
  });
  return addresses;
}

void set_socket_option(int descriptor, int level, int option, int value) {
  // All options set here are improvements only, so errors are ignored.
  static_cast<void>(setsockopt(descriptor, level, option, &value, sizeof value));
}

void set_keep_alive(int descriptor, Seconds idle, Seconds interval, int probes) {
  set_socket_option(descriptor, SOL_SOCKET, SO_KEEPALIVE, 1);
  set_socket_option(descriptor, IPPROTO_TCP, TCP_KEEPIDLE, static_cast<int>(idle.count()));
  set_socket_option(descriptor, IPPROTO_TCP, TCP_KEEPINTVL, static_cast<int>(interval.count()));
  set_socket_option(descriptor, IPPROTO_TCP, TCP_KEEPCNT, probes);
}

void tune(int descriptor) {
  set_socket_option(descriptor, IPPROTO_TCP, TCP_NODELAY, 1);
  // Ends an idle connection two minutes after the other machine has crashed or lost its network.
  set_keep_alive(descriptor, Seconds(60), Seconds(15), 4);
}

std::optional<tcp_info> tcp_info_of(int descriptor) {
  tcp_info info{};
  socklen_t size = sizeof info;
  return getsockopt(descriptor, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 ? std::optional(info)
                                                                          : std::nullopt;
}

/// Returns the congestion control of a TCP connection on a long link, and "" for any other descriptor.
std::string long_link_congestion_control_of(int descriptor) {
  constexpr std::uint32_t not_measured = ~0U;
  const std::optional<tcp_info> info = tcp_info_of(descriptor);
  if (!info || info->tcpi_min_rtt == not_measured) return "";
  if (std::chrono::microseconds(info->tcpi_min_rtt) < long_link_round_trip) return "";
  std::array<char, 32> name{};
  socklen_t size = name.size() - 1;
  return getsockopt(descriptor, IPPROTO_TCP, TCP_CONGESTION, name.data(), &size) == 0 ? name.data() : "";
}

std::vector<int> open_descriptors() {
  std::vector<int> descriptors;
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd", error)) {
    int descriptor = -1;
    if (base::read_number(entry.path().filename().string(), descriptor)) descriptors.push_back(descriptor);
  }
  return descriptors;
}

std::optional<Address> local_address_of(int descriptor) {
  SystemAddress name;
  return getsockname(descriptor, name.get(), &name.size) == 0 ? std::optional(name.address()) : std::nullopt;
}

bool has_event(int descriptor, short event) {
  pollfd watched{descriptor, event, 0};
  return poll(&watched, 1, 0) == 1;
}

std::optional<std::size_t> queued_bytes(int descriptor, unsigned request) {
  int bytes = 0;
  if (ioctl(descriptor, request, &bytes) != 0) return std::nullopt;
  return static_cast<std::size_t>(bytes);
}

Socket::IoResult io_result(ssize_t count) {
  if (count < 0) return {.error = errno};
  return {.bytes = static_cast<std::size_t>(count)};
}

/// Listeners need SO_REUSEADDR to bind while old connections are in TIME_WAIT. Outgoing sockets set it too,
/// since their ephemeral port may be the one that rank 0 has yet to bind.
int open_socket(const SystemAddress& address) {
  const int descriptor = socket(address.storage.ss_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
  if (descriptor >= 0) set_socket_option(descriptor, SOL_SOCKET, SO_REUSEADDR, 1);
  return descriptor;
}

/// Returns the errno value with which connect() has ended, or 0.
///
/// If nobody listens on a port of this host, the system may give that very port to the caller, and TCP then
/// connects the socket to itself (a simultaneous open). That counts as a refusal.
int connect_error_of(int descriptor) {
  int error = 0;
  socklen_t size = sizeof error;
  getsockopt(descriptor, SOL_SOCKET, SO_ERROR, &error, &size);
  SystemAddress remote;
  if (error != 0 || getpeername(descriptor, remote.get(), &remote.size) != 0) return error;
  if (local_address_of(descriptor).value_or(Address{}).text() != remote.address().text()) return 0;
  // Reset the connection. Otherwise the port would stay in TIME_WAIT, and other programs could not bind it.
  const linger reset{.l_onoff = 1, .l_linger = 0};
  static_cast<void>(setsockopt(descriptor, SOL_SOCKET, SO_LINGER, &reset, sizeof reset));
  return ECONNREFUSED;
}

}  // namespace

Address Address::parse(std::string_view text) {
  const auto colon = text.rfind(':');
  Address address;
  bool ok = colon != std::string_view::npos && colon > 0;
  if (ok) {
    std::string_view host = text.substr(0, colon);
    const bool brackets = host.starts_with('[') && host.ends_with(']');
    if (brackets) host = host.substr(1, host.size() - 2);
    const std::string_view port = text.substr(colon + 1);
    ok = !host.empty() && (brackets || host.find(':') == std::string_view::npos) &&
         base::read_number(port, address.port) && address.port > 0;
    address.host = host;
  }
  base::require(ok, "address '{}': expected HOST:PORT, such as node7:4711 or [fe80::1]:4711", text);
  return address;
}

std::string Address::text() const {
  return host.find(':') == std::string::npos ? fmt::format("{}:{}", host, port)
                                             : fmt::format("[{}]:{}", host, port);
}

Interrupt::Interrupt() : descriptor_(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  if (descriptor_ < 0) base::fail<SystemError>("cannot create an eventfd: {}", base::errno_text(errno));
}

Interrupt::~Interrupt() {
  close(descriptor_);
}

void Interrupt::raise() const noexcept {
  static_cast<void>(eventfd_write(descriptor_, 1));
}

void Interrupt::reset() const noexcept {
  eventfd_t count = 0;
  static_cast<void>(eventfd_read(descriptor_, &count));
}

Socket::Socket(int descriptor, std::string peer) : descriptor_(descriptor), peer_(std::move(peer)) {}

Socket::Socket(Socket&& other) noexcept {
  *this = std::move(other);
}

Socket& Socket::operator=(Socket&& other) noexcept {
  std::swap(descriptor_, other.descriptor_);
  std::swap(interrupt_, other.interrupt_);
  std::swap(connect_error_, other.connect_error_);
  std::swap(timeout_, other.timeout_);
  std::swap(peer_, other.peer_);
  return *this;
}

Socket::~Socket() {
  if (descriptor_ >= 0) close(descriptor_);
}

Socket Socket::connect(const Address& address, Seconds timeout) {
  const base::SteadyClock clock;
  const Seconds end = clock.now() + timeout;
  const std::vector<SystemAddress> candidates = resolve(address, false);
  std::string reason = "no address";
  bool timed_out = false;
  for (std::size_t i = 0; i < candidates.size(); ++i) {
    Socket socket(open_socket(candidates[i]), address.text());
    int error = errno;
    if (socket) {
      error = ::connect(socket.descriptor_, candidates[i].get(), candidates[i].size) == 0 ? 0 : errno;
      if (error == EINPROGRESS) {
        try {
          // An address that does not answer leaves time for the next ones.
          socket.wait_for(
              POLLOUT, std::max(Seconds(0), end - clock.now()) / static_cast<double>(candidates.size() - i));
        } catch (const TimeoutError&) {
          timed_out = true;
          continue;
        }
      }
      if (error == 0 || error == EINPROGRESS) error = connect_error_of(socket.descriptor_);
      if (error == 0) {
        tune(socket.descriptor_);
        socket.timeout_ = timeout;
        return socket;
      }
    }
    timed_out = false;
    reason = base::errno_text(error);
  }
  if (timed_out)
    base::fail<TimeoutError>("{} does not answer: no connection within {:g} s; check address and firewall",
                             address.text(), timeout.count());
  base::fail<PeerLostError>("cannot connect to {}: {}", address.text(), reason);
}

Socket Socket::start_connect(const Address& address, std::size_t attempt) {
  const std::vector<SystemAddress> candidates = resolve(address, false);
  const SystemAddress& candidate = candidates.at(attempt % candidates.size());
  Socket socket(open_socket(candidate), address.text());
  if (!socket && errno == EAFNOSUPPORT) base::fail<PeerLostError>("{}", base::errno_text(errno));
  if (!socket) base::fail<SystemError>("cannot create a socket: {}", base::errno_text(errno));
  tune(socket.descriptor_);
  if (::connect(socket.descriptor_, candidate.get(), candidate.size) != 0 && errno != EINPROGRESS &&
      errno != EINTR)
    socket.connect_error_ = errno;
  return socket;
}

std::optional<int> Socket::connect_result() const {
  if (connect_error_ != 0) return connect_error_;
  if (!has_event(descriptor_, POLLOUT)) return std::nullopt;
  return connect_error_of(descriptor_);
}

Socket Socket::listen(const Address& address) {
  return bind_to(address, true, true);
}

Socket Socket::reserve(const Address& address, bool is_exclusive) {
  if (!is_exclusive) return bind_to(address, false, true);
  try {
    return bind_to(address, false, false);
  } catch (const SystemError&) {
    // The fallback below needs a fixed port, because shutdown() releases an ephemeral one.
    if (address.port == 0) throw;
    // Earlier connections may linger. Binding beside them takes SO_REUSEADDR, with which a second process can
    // bind at the same moment, and only listen() picks one winner. The port stays bound after shutdown().
    Socket socket = bind_to(address, true, true);
    set_socket_option(socket.descriptor_, SOL_SOCKET, SO_REUSEADDR, 0);
    ::shutdown(socket.descriptor_, SHUT_RD);
    return socket;
  }
}

void Socket::start_listening() const {
  // Accepted connections inherit the option. Without it they would block the port while they linger. It is
  // set first only if older ones do that, since it lets others bind until this socket listens.
  const bool listens = ::listen(descriptor_, SOMAXCONN) == 0;
  set_socket_option(descriptor_, SOL_SOCKET, SO_REUSEADDR, 1);
  if (!listens && ::listen(descriptor_, SOMAXCONN) != 0)
    base::fail<SystemError>("cannot listen on {}: {}", peer_, base::errno_text(errno));
}

Socket Socket::bind_to(const Address& address, bool listens, bool reuses) {
  int error = 0;
  for (const SystemAddress& candidate : resolve(address, true)) {
    Socket socket(open_socket(candidate), address.text());
    error = errno;
    if (!socket) continue;
    set_socket_option(socket.descriptor_, SOL_SOCKET, SO_REUSEADDR, reuses ? 1 : 0);
    if (candidate.storage.ss_family == AF_INET6)
      set_socket_option(socket.descriptor_, IPPROTO_IPV6, IPV6_V6ONLY, address.host != "*");
    if (bind(socket.descriptor_, candidate.get(), candidate.size) == 0 &&
        (!listens || ::listen(socket.descriptor_, SOMAXCONN) == 0))
      return socket;
    error = errno;
  }
  base::fail<SystemError>("cannot listen on {}: {}", address.text(), base::errno_text(error));
}

Socket Socket::try_accept() {
  SystemAddress name;
  const int descriptor = accept4(descriptor_, name.get(), &name.size, SOCK_NONBLOCK | SOCK_CLOEXEC);
  if (descriptor >= 0) {
    tune(descriptor);
    return {descriptor, name.address().text()};
  }
  // Other errors concern only one connection, such as one that was closed already.
  const bool no_resources = errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM;
  if (no_resources) base::fail<SystemError>("cannot accept a connection: {}", base::errno_text(errno));
  return {};
}

Socket Socket::accept() {
  while (true) {
    wait_for(POLLIN, forever);
    if (Socket accepted = try_accept()) return accepted;
  }
}

Address Socket::local() const {
  std::optional<Address> address = local_address_of(descriptor_);
  if (!address) base::fail<SystemError>("cannot find the address of a socket: {}", base::errno_text(errno));
  return std::move(*address);
}

Address Socket::remote() const {
  SystemAddress name;
  static_cast<void>(getpeername(descriptor_, name.get(), &name.size));
  return name.address();
}

void Socket::keep_alive(Seconds idle, Seconds interval) const {
  constexpr int max_probes = 127;  // of Linux
  set_keep_alive(descriptor_, idle, interval, max_probes);
}

void Socket::prefer_bbr_on_long_link() const {
  constexpr std::string_view bbr = "bbr";
  const std::string current = long_link_congestion_control_of(descriptor_);
  if (current != "cubic" && current != "reno") return;  // any other is a deliberate choice, such as DCTCP
  static_cast<void>(setsockopt(descriptor_, IPPROTO_TCP, TCP_CONGESTION, bbr.data(), bbr.size()));
}

Seconds Socket::stalled_for() const {
  const std::optional<tcp_info> info = tcp_info_of(descriptor_);
  // One probe is unanswered for a moment whenever the kernel tests an idle connection or a closed window.
  if (!info || (info->tcpi_retransmits == 0 && info->tcpi_probes < 2)) return Seconds(0);
  return std::chrono::milliseconds(std::max(1U, info->tcpi_last_ack_recv));
}

bool Socket::on_loopback() const {
  SystemAddress name;
  if (getsockname(descriptor_, name.get(), &name.size) != 0) return false;
  if (name.storage.ss_family == AF_INET6)
    return IN6_IS_ADDR_LOOPBACK(&reinterpret_cast<const sockaddr_in6*>(name.get())->sin6_addr) != 0;
  constexpr std::uint32_t loopback = 127;
  return name.storage.ss_family == AF_INET &&
         ntohl(reinterpret_cast<const sockaddr_in*>(name.get())->sin_addr.s_addr) >> 24U == loopback;
}

void Socket::wait_for(short event, Seconds timeout) {
  std::array<pollfd, 2> watched{pollfd{descriptor_, event, 0}, pollfd{interrupt_, POLLIN, 0}};
  const int milliseconds =
      timeout < Seconds(0) ? -1 : static_cast<int>(std::ceil(std::min(1e6, timeout.count()) * 1e3));
  int ready = 0;
  // A signal restarts the timeout. Signals are rare, and limits are seconds.
  while ((ready = poll(watched.data(), watched.size(), milliseconds)) < 0 && errno == EINTR) {
  }
  if (ready < 0) base::fail<SystemError>("cannot wait for {}: {}", peer_, base::errno_text(errno));
  if (watched[1].revents != 0) throw Interrupted();
  if (ready == 0) base::fail<TimeoutError>("{} sent no data within {:g} s", peer_, timeout.count());
}

void Socket::wait() {
  wait_for(POLLIN, forever);
}

void Socket::send(std::span<const std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t n = ::send(descriptor_, bytes.data(), bytes.size(), MSG_NOSIGNAL);
    if (n > 0) {
      bytes = bytes.subspan(static_cast<std::size_t>(n));
    } else if (errno == EAGAIN) {
      wait_for(POLLOUT, timeout_);
    } else if (errno != EINTR) {
      base::fail<PeerLostError>("lost the connection to {}: {}", peer_, base::errno_text(errno));
    }
  }
}

std::size_t Socket::receive_some(std::span<std::byte> bytes) {
  while (true) {
    const ssize_t n = recv(descriptor_, bytes.data(), bytes.size(), 0);
    if (n > 0) return static_cast<std::size_t>(n);
    if (n == 0) base::fail<PeerLostError>("{} closed the connection", peer_);
    if (errno == EAGAIN) {
      wait_for(POLLIN, timeout_);
    } else if (errno != EINTR) {
      base::fail<PeerLostError>("lost the connection to {}: {}", peer_, base::errno_text(errno));
    }
  }
}

void Socket::receive(std::span<std::byte> bytes) {
  while (!bytes.empty()) bytes = bytes.subspan(receive_some(bytes));
}

Socket::IoResult Socket::try_send(std::span<const std::byte> first, std::span<const std::byte> second) const {
  std::array<iovec, 2> parts{iovec{const_cast<std::byte*>(first.data()), first.size()},
                             iovec{const_cast<std::byte*>(second.data()), second.size()}};
  msghdr message{};
  message.msg_iov = parts.data();
  message.msg_iovlen = parts.size();
  return io_result(sendmsg(descriptor_, &message, MSG_NOSIGNAL | MSG_DONTWAIT));
}

Socket::IoResult Socket::try_receive(std::span<std::byte> bytes, bool peek) const {
  return io_result(recv(descriptor_, bytes.data(), bytes.size(), MSG_DONTWAIT | (peek ? MSG_PEEK : 0)));
}

bool Socket::is_readable() const {
  return has_event(descriptor_, POLLIN);
}

bool Socket::has_hung_up() const {
  return has_event(descriptor_, POLLRDHUP);
}

std::optional<std::size_t> Socket::unacknowledged_bytes() const {
  return queued_bytes(descriptor_, SIOCOUTQ);
}

std::optional<std::size_t> Socket::unsent_bytes() const {
  return queued_bytes(descriptor_, SIOCOUTQNSD);
}

void require_known_host(const Address& address) {
  try {
    resolve(address, false);
  } catch (const PeerLostError&) {  // NOLINT(bugprone-empty-catch): a later attempt may succeed
  }
}

std::string source_address_towards(const std::string& host) {
  if (host.empty()) return "";
  try {
    constexpr std::uint16_t any_port = 9;
    for (const SystemAddress& candidate : resolve({host, any_port}, false)) {
      // Connecting a UDP socket sends no packet. It makes the system choose the local address for this route.
      const Socket udp(socket(candidate.storage.ss_family, SOCK_DGRAM | SOCK_CLOEXEC, 0), host);
      if (udp && ::connect(udp.descriptor(), candidate.get(), candidate.size) == 0) return udp.local().host;
    }
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the name does not resolve
  }
  return "";
}

std::map<std::string, std::uint64_t> received_bytes_by_address() {
  std::map<std::string, std::uint64_t> bytes;
  for (const int descriptor : open_descriptors()) {
    const auto info = tcp_info_of(descriptor);
    if (const auto address = info ? local_address_of(descriptor) : std::nullopt)
      bytes[address->host] += info->tcpi_bytes_received;
  }
  return bytes;
}

std::string long_link_congestion_control() {
  std::string found;
  for (const int descriptor : open_descriptors()) {
    const std::string name = long_link_congestion_control_of(descriptor);
    if (found.empty() || name.starts_with("bbr")) found = name;
  }
  return found;
}

}  // namespace tutti::net
