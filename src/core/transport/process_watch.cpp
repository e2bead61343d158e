#include "transport/process_watch.hpp"

#include <arpa/inet.h>
#include <fmt/format.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cerrno>
#include <cstring>
#include <list>
#include <mutex>
#include <optional>
#include <random>
#include <sstream>
#include <thread>
#include <utility>

#include "base/fork.hpp"
#include "base/host.hpp"
#include "transport/descriptor.hpp"

namespace tutti::transport {
namespace {

/// The first message of a client, and the answer of the hub. The token proves that the other end belongs to
/// this job: in a network of containers, the same address can belong to another host.
struct Hello {
  std::uint64_t token = 0;
  std::int64_t rank = 0;
};

/// Sent by either side before an orderly end. All other messages are sent by the hub: the ranks of processes
/// that have ended.
constexpr std::int32_t leaves = -1;

/// Milliseconds between two calls of the function that after_loss() sets.
constexpr int check_interval_ms = 100;

/// Milliseconds that a client waits for a connection, and for the answer.
constexpr int connect_limit_ms = 2000;

/// Detects hosts that are switched off or cut off within about 25 seconds.
void keep_alive(int socket) {
  const int yes = 1;
  const int idle_seconds = 10;
  const int interval_seconds = 5;
  const int probes = 3;
  setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &yes, sizeof yes);
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &idle_seconds, sizeof idle_seconds);
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &interval_seconds, sizeof interval_seconds);
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPCNT, &probes, sizeof probes);
}

template <class T>
bool send_value(int socket, const T& value) {
  return ::send(socket, &value, sizeof value, MSG_NOSIGNAL | MSG_DONTWAIT) == sizeof value;
}

/// Appends all bytes that have arrived to `received`. Returns false if the other end has closed the
/// connection.
bool receive_available(int socket, std::string& received) {
  std::array<char, 4096> chunk{};
  for (;;) {
    const ssize_t n = recv(socket, chunk.data(), chunk.size(), MSG_DONTWAIT);
    if (n > 0) received.append(chunk.data(), static_cast<std::size_t>(n));
    if (n == 0) return false;
    if (n < 0 && errno != EINTR) return errno == EAGAIN || errno == EWOULDBLOCK;
  }
}

/// Removes a value from the beginning of `received`, if it is complete.
template <class T>
std::optional<T> take_value(std::string& received) {
  if (received.size() < sizeof(T)) return std::nullopt;
  T value;
  std::memcpy(&value, received.data(), sizeof value);
  received.erase(0, sizeof value);
  return value;
}

/// Calls visit(interface name, address, prefix length) for each address of this host except loopback.
template <class Visit>
void for_each_address(const Visit& visit) {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) return;
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> all(first, freeifaddrs);
  for (const ifaddrs* entry = first; entry != nullptr; entry = entry->ifa_next) {
    if (entry->ifa_addr == nullptr || entry->ifa_addr->sa_family != AF_INET) continue;
    if ((entry->ifa_flags & IFF_UP) == 0 || (entry->ifa_flags & IFF_LOOPBACK) != 0) continue;
    std::array<char, INET_ADDRSTRLEN> text{};
    sockaddr_in address{};
    std::memcpy(&address, entry->ifa_addr, sizeof address);
    inet_ntop(AF_INET, &address.sin_addr, text.data(), text.size());
    int prefix = 0;
    if (entry->ifa_netmask != nullptr) {
      sockaddr_in mask{};
      std::memcpy(&mask, entry->ifa_netmask, sizeof mask);
      prefix = std::popcount(mask.sin_addr.s_addr);
    }
    visit(entry->ifa_name, text.data(), prefix);
  }
}

/// Waits until the socket is ready. Returns false after the limit.
bool ready(int socket, short events) {
  pollfd entry{socket, events, 0};
  return poll(&entry, 1, connect_limit_ms) == 1 && (entry.revents & events) != 0;
}

/// Connects to the hub at this address. Returns no descriptor if there is none of this job.
Descriptor connect_to_hub(const std::string& address, std::uint16_t port, const Hello& hello) {
  Descriptor connection(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  sockaddr_in to{};
  to.sin_family = AF_INET;
  to.sin_port = htons(port);
  if (!connection || inet_pton(AF_INET, address.c_str(), &to.sin_addr) != 1) return {};
  const int socket = connection.number();
  if (connect(socket, reinterpret_cast<const sockaddr*>(&to), sizeof to) != 0 && errno != EINPROGRESS)
    return {};
  if (!ready(socket, POLLOUT) || !send_value(socket, hello)) return {};
  std::string answer;
  while (answer.size() < sizeof(std::uint64_t)) {
    if (!ready(socket, POLLIN) || !receive_available(socket, answer)) return {};
  }
  if (take_value<std::uint64_t>(answer) != hello.token) return {};
  keep_alive(socket);
  return connection;
}

}  // namespace

/// Knows the ended processes, and has the thread that detects them.
class ProcessWatch::Watcher {
 public:
  Watcher() : wake_(eventfd(0, EFD_CLOEXEC)) {}

  Watcher(const Watcher&) = delete;
  Watcher& operator=(const Watcher&) = delete;
  virtual ~Watcher() = default;

  virtual void leave() = 0;

  bool any_ended() const { return any_ended_.load(std::memory_order_acquire); }

  std::vector<Rank> ended() const {
    const std::scoped_lock lock(mutex_);
    return ended_;
  }

  void after_loss(std::function<void()> check) {
    const std::scoped_lock lock(check_mutex_);
    check_ = std::move(check);
  }

 protected:
  /// Starts the thread. Derived classes call this at the end of their constructor.
  void start() {
    thread_ = std::thread([this] { run(); });
  }

  /// Ends the thread. Derived classes call this in their destructor.
  void stop() {
    if (!thread_.joinable()) return;
    const std::uint64_t one = 1;
    static_cast<void>(!write(wake_.number(), &one, sizeof one));
    thread_.join();
  }

  void add_ended(Rank rank) {
    const std::scoped_lock lock(mutex_);
    ended_.push_back(rank);
    any_ended_.store(true, std::memory_order_release);
  }

  /// The descriptors that the thread waits for.
  virtual std::vector<pollfd> entries() const = 0;
  /// Handles what has arrived at the descriptors of entries().
  virtual void handle(const std::vector<pollfd>& entries) = 0;

 private:
  void run() {
    for (;;) {
      std::vector<pollfd> all = entries();
      all.push_back({wake_.number(), POLLIN, 0});
      if (poll(all.data(), all.size(), any_ended() ? check_interval_ms : -1) < 0) {
        if (errno != EINTR) return;
        continue;
      }
      if (all.back().revents != 0) return;
      handle(all);
      const std::scoped_lock lock(check_mutex_);
      if (any_ended() && check_) check_();
    }
  }

  Descriptor wake_;  ///< becomes readable when the thread must end
  std::atomic<bool> any_ended_ = false;
  mutable std::mutex mutex_;
  std::vector<Rank> ended_;  ///< guarded by mutex_
  std::mutex check_mutex_;
  std::function<void()> check_;  ///< guarded by check_mutex_
  std::thread thread_;
};

/// The watcher of rank 0, which all other processes are connected to.
class ProcessWatch::Hub final : public Watcher {
 public:
  explicit Hub(Rank size) : missing_(size - 1), listener_(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    std::random_device device;
    token_ = std::uint64_t{device()} << 32U | device();
    sockaddr_in any{};
    any.sin_family = AF_INET;
    socklen_t length = sizeof any;
    auto* const address = reinterpret_cast<sockaddr*>(&any);
    if (!listener_ || bind(listener_.number(), address, length) != 0 ||
        listen(listener_.number(), SOMAXCONN) != 0 || getsockname(listener_.number(), address, &length) != 0)
      return;
    port_ = ntohs(any.sin_port);
    start();
  }

  Hub(const Hub&) = delete;
  Hub& operator=(const Hub&) = delete;

  ~Hub() override {
    stop();
    if (!leaving_) return;
    for (const Connection& client : clients_) send_value(client.socket.number(), leaves);
  }

  /// Token, port, host name and addresses. Empty if other processes cannot connect.
  std::string invitation() const {
    if (port_ == 0) return {};
    std::string text = fmt::format("{} {} {}", token_, port_, base::host_name());
    for_each_address([&](const char*, const char* address, int) { text += fmt::format(" {}", address); });
    return text;
  }

  void leave() override { leaving_ = true; }

 private:
  struct Connection {
    Descriptor socket;
    std::shared_ptr<void> closed_in_children = base::close_in_forked_children(socket.number());
    std::string received = {};
    Rank rank = -1;     ///< -1 until its Hello has arrived
    bool done = false;  ///< whether the connection is no longer needed
  };

  std::vector<pollfd> entries() const override {
    std::vector<pollfd> entries{{missing_ > 0 ? listener_.number() : -1, POLLIN, 0}};
    for (const Connection& client : clients_) entries.push_back({client.socket.number(), POLLIN, 0});
    return entries;
  }

  void handle(const std::vector<pollfd>& entries) override {
    auto entry = entries.begin();
    for (Connection& client : clients_) {
      if ((++entry)->revents != 0) client.done = !serve(client);
    }
    std::erase_if(clients_, [](const Connection& client) { return client.done; });
    if (entries[0].revents != 0) accept_one();
  }

  void accept_one() {
    Descriptor connection(accept4(listener_.number(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    if (connection) {
      keep_alive(connection.number());
      clients_.push_back({.socket = std::move(connection)});
    } else if (errno == EMFILE || errno == ENFILE) {
      missing_ = 0;  // accept no more connections; the remaining clients give up after their time limit
    }
  }

  /// Handles what a client has sent. Returns false if its connection is no longer needed.
  bool serve(Connection& client) {
    const bool open = receive_available(client.socket.number(), client.received);
    if (client.rank < 0) {
      const auto hello = take_value<Hello>(client.received);
      if (!hello) return open;
      if (hello->token != token_) return false;
      client.rank = static_cast<Rank>(hello->rank);
      --missing_;
      send_value(client.socket.number(), token_);
      for (const Rank rank : ended()) send_value(client.socket.number(), std::int32_t{rank});
    }
    if (take_value<std::int32_t>(client.received)) return false;
    if (open) return true;
    add_ended(client.rank);
    for (const Connection& other : clients_) {
      if (!other.done && other.rank >= 0 && other.rank != client.rank)
        send_value(other.socket.number(), std::int32_t{client.rank});
    }
    return false;
  }

  std::uint64_t token_ = 0;
  std::uint16_t port_ = 0;  ///< 0 if the hub could not be started
  Rank missing_;            ///< processes that have not connected yet
  Descriptor listener_;
  std::atomic<bool> leaving_ = false;
  std::list<Connection> clients_;
};

/// The watcher of all other ranks.
class ProcessWatch::Client final : public Watcher {
 public:
  explicit Client(Descriptor connection) : connection_(std::move(connection)) { start(); }

  Client(const Client&) = delete;
  Client& operator=(const Client&) = delete;

  ~Client() override { stop(); }

  void leave() override { send_value(connection_.number(), leaves); }

 private:
  std::vector<pollfd> entries() const override {
    return {{hub_ended_ ? -1 : connection_.number(), POLLIN, 0}};
  }

  void handle(const std::vector<pollfd>& entries) override {
    if (entries[0].revents == 0) return;
    const bool open = receive_available(connection_.number(), received_);
    while (const auto rank = take_value<std::int32_t>(received_)) {
      if (*rank == leaves) {
        hub_ended_ = true;
      } else {
        add_ended(*rank);
      }
    }
    if (!open && !hub_ended_) add_ended(0);
    hub_ended_ = hub_ended_ || !open;
  }

  Descriptor connection_;
  std::shared_ptr<void> closed_in_children_ = base::close_in_forked_children(connection_.number());
  std::string received_;    ///< bytes of an incomplete message
  bool hub_ended_ = false;  ///< whether rank 0 has left or ended
};

ProcessWatch::ProcessWatch(Rank rank, Rank size,
                           const std::function<std::string(const std::string&)>& broadcast) {
  if (size == 1) return;
  if (rank == 0) {
    auto hub = std::make_unique<Hub>(size);
    const std::string invitation = broadcast(hub->invitation());
    if (!invitation.empty()) watcher_ = std::move(hub);
    return;
  }
  std::istringstream invitation(broadcast(""));
  Hello hello{.rank = rank};
  std::uint16_t port = 0;
  std::string host;
  if (!(invitation >> hello.token >> port >> host)) return;
  Descriptor connection;
  if (host == base::host_name()) connection = connect_to_hub("127.0.0.1", port, hello);
  for (std::string address; !connection && invitation >> address;)
    connection = connect_to_hub(address, port, hello);
  if (connection) watcher_ = std::make_unique<Client>(std::move(connection));
}

ProcessWatch::~ProcessWatch() = default;

bool ProcessWatch::connected() const {
  return watcher_ != nullptr;
}

bool ProcessWatch::any_ended() const {
  return watcher_ && watcher_->any_ended();
}

std::vector<Rank> ProcessWatch::list_ended() const {
  return watcher_->ended();
}

void ProcessWatch::after_loss(std::function<void()> check) {
  if (watcher_) watcher_->after_loss(std::move(check));
}

void ProcessWatch::leave() {
  if (watcher_) watcher_->leave();
}

std::string describe_networks() {
  std::string text;
  for_each_address([&](const char* name, const char* address, int prefix) {
    text += fmt::format("{}{} {}/{}", text.empty() ? "" : ", ", name, address, prefix);
  });
  return text.empty() ? "none" : text;
}

}  // namespace tutti::transport
