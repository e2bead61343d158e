#include <netdb.h>
#include <sys/epoll.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <fstream>
#include <sstream>
#include <utility>

#include "base/error.hpp"
#include "base/fork.hpp"
#include "base/host.hpp"
#include "transport/tcp_connections.hpp"

/// Connects the processes of a group by TCP.
namespace tutti::transport {
namespace {

/// Time limit for all connections, if JoinOptions does not have one.
constexpr Seconds default_timeout{300};

/// The first bytes of a connection, by which a process shows that it belongs to the group.
struct Greeting {
  std::array<char, 8> name{'T', 'U', 'T', 'T', 'I', 'T', 'C', 'P'};
  std::array<char, 64> secret{};
  Rank rank = 0;
};

/// Returns random letters with 256 bits of randomness.
std::string make_secret() {
  std::array<unsigned char, sizeof(Greeting::secret)> bytes{};
  if (getrandom(bytes.data(), bytes.size(), 0) != static_cast<ssize_t>(bytes.size()))
    base::fail<SystemError>("cannot get random numbers: {}", base::errno_text(errno));
  std::string secret;
  for (const unsigned char byte : bytes) secret += static_cast<char>('a' + byte % 16);
  return secret;
}

/// Compares in constant time, so that an attacker cannot find the secret letter by letter.
bool is_equal(const std::array<char, 64>& given, const std::string& secret) {
  int difference = 0;
  for (std::size_t i = 0; i < given.size(); ++i) difference |= given[i] ^ secret[i];
  return difference == 0;
}

/// Returns the local IP address from which this machine reaches a host, or "" if it has no route to the host.
std::string address_towards(const std::string& host) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;
  addrinfo* found = nullptr;
  if (getaddrinfo(host.c_str(), "9", &hints, &found) != 0) return "";
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(found, freeaddrinfo);
  std::array<char, NI_MAXHOST> text{};
  const int descriptor = socket(found->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  sockaddr_storage own{};
  socklen_t size = sizeof own;
  auto* const address = reinterpret_cast<sockaddr*>(&own);
  // Connecting a UDP socket sends no packet. It makes the system choose the local address for this route.
  if (descriptor < 0 || ::connect(descriptor, found->ai_addr, found->ai_addrlen) != 0 ||
      getsockname(descriptor, address, &size) != 0 ||
      getnameinfo(address, size, text.data(), text.size(), nullptr, 0, NI_NUMERICHOST) != 0)
    text[0] = '\0';
  if (descriptor >= 0) close(descriptor);
  return text.data();
}

/// Selects the address on which this process accepts connections.
std::string own_address(const std::string& common_host) {
  if (!common_host.empty()) {
    const std::string address = address_towards(common_host);
    base::require(!address.empty(), "cannot reach the host '{}'; check its name and the network",
                  common_host);
    return address;
  }
  // On Debian, the host name has a loopback address. Then this uses the network of the default route, which
  // is also the route to 192.0.2.1: that address is reserved for documentation (RFC 5737).
  for (const std::string& host : {base::host_name(), std::string("192.0.2.1")}) {
    const std::string address = address_towards(host);
    if (!address.empty() && !address.starts_with("127.")) return address;
  }
  return "127.0.0.1";
}

/// Returns an identifier of this machine. A container with its own host name counts as a machine, since
/// containers rarely share memory.
std::string machine_name() {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
  return base::host_name() + "/" + boot;
}

/// Address and description of a process. Each process puts its own into the key-value store.
struct Contact {
  base::Address address;
  std::string machine;
  std::string text;  ///< for messages

  std::string stored() const { return fmt::format("{}\n{}\n{}", address.text(), machine, text); }

  static Contact parse(const std::string& stored) {
    std::istringstream lines(stored);
    std::string address;
    Contact contact;
    std::getline(lines, address);
    std::getline(lines, contact.machine);
    std::getline(lines, contact.text);
    contact.address = base::Address::parse(address);
    return contact;
  }
};

}  // namespace

void TcpConnections::connect(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log) {
  const std::string location = fmt::format("{}, pid {}", base::host_name(), base::process_id());
  if (size() == 1) {  // needs neither a store nor a network
    peers_[0].location = location;
    machines_ = {0};
    return;
  }
  const base::SteadyClock clock;
  const Seconds deadline = clock.now() + (options.timeout > 0 ? Seconds(options.timeout) : default_timeout);
  if (rank_ == 0) rendezvous.put("secret", make_secret());
  const std::string secret = rendezvous.get("secret");
  base::require(secret.size() == sizeof(Greeting::secret),
                "the store has an unexpected value for 'secret'; use other keys for each group");
  base::Socket listener = base::Socket::listen({own_address(options.common_host), 0});
  rendezvous.put(fmt::format("rank {}", rank_), Contact{listener.local(), machine_name(), location}.stored());
  std::vector<std::string> machines;
  std::vector<base::Address> addresses;
  for (Rank peer = 0; peer < size(); ++peer) {
    std::string stored;
    try {
      stored = rendezvous.get(fmt::format("rank {}", peer));
    } catch (const TimeoutError& error) {
      base::fail<TimeoutError>("rank {} of {} has not joined: {}", peer, size(), error.what());
    }
    const Contact found = Contact::parse(stored);
    at(peer).location = found.text;
    machines.push_back(found.machine);
    machines_.push_back(static_cast<Rank>(std::ranges::find(machines, found.machine) - machines.begin()));
    addresses.push_back(found.address);
  }
  for (Rank peer = 0; peer < rank_; ++peer) {
    Greeting greeting{.rank = rank_};
    std::ranges::copy(secret, greeting.secret.begin());
    at(peer).socket = base::Socket::connect(addresses[static_cast<std::size_t>(peer)],
                                            std::max(Seconds(1), deadline - clock.now()));
    at(peer).socket.send(std::as_bytes(std::span(&greeting, 1)));
  }
  for (Rank missing = size() - rank_ - 1; missing > 0; --missing) accept(listener, secret, deadline, log);
  for (Rank peer = 0; peer < size(); ++peer) {
    if (peer == rank_) continue;
    at(peer).closed_in_children = base::close_in_forked_children(at(peer).socket.descriptor());
    epoll_event event{.events = EPOLLIN, .data = {.u32 = static_cast<std::uint32_t>(peer)}};
    if (epoll_ctl(events_, EPOLL_CTL_ADD, at(peer).socket.descriptor(), &event) != 0)
      base::fail<SystemError>("cannot watch a connection: {}", base::errno_text(errno));
  }
}

/// Accepts the connection of one process of the group, and refuses all others before it.
void TcpConnections::accept(base::Socket& listener, const std::string& secret, Seconds deadline,
                            const base::Log& log) {
  const base::SteadyClock clock;
  while (true) {
    listener.set_total_timeout(std::max(Seconds(0), deadline - clock.now()));
    base::Socket socket;
    try {
      socket = listener.accept();
    } catch (const TimeoutError&) {
      const auto missing = std::find_if(peers_.begin() + rank_ + 1, peers_.end(),
                                        [](const Peer& peer) { return !peer.socket; });
      base::fail<TimeoutError>(
          "rank {} ({}) has not connected to rank {} in time; check the network between them",
          missing - peers_.begin(), missing->location, rank_);
    }
    Greeting greeting;
    greeting.name = {};
    try {
      socket.set_total_timeout(Seconds(2));  // a stranger may send nothing
      socket.receive(std::as_writable_bytes(std::span(&greeting, 1)));
    } catch (const Error&) {
      // The greeting is incomplete, so it is refused below.
    }
    const bool is_member = greeting.name == Greeting().name && is_equal(greeting.secret, secret) &&
                           greeting.rank > rank_ && greeting.rank < size() && !at(greeting.rank).socket;
    if (is_member) {
      at(greeting.rank).socket = std::move(socket);
      return;
    }
    log(base::Level::warning, "refused a connection from {}, which does not belong to this group",
        socket.peer());
  }
}

}  // namespace tutti::transport
