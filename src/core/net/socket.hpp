#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "tutti/error.hpp"

namespace tutti::net {

/// From this round trip on, a link is long. Below it, TCP recovers from a lost packet within milliseconds.
inline constexpr Seconds long_link_round_trip{4e-3};

/// A host name or IP address and a port. If the host has several addresses, each is tried.
struct Address {
  std::string host;
  std::uint16_t port = 0;

  Address() = default;

  Address(std::string the_host, std::uint16_t the_port) : host(std::move(the_host)), port(the_port) {}

  /// Reads "host:port" or "[address]:port". Throws InvalidArgument.
  static Address parse(std::string_view text);
  std::string text() const;
};

/// Thrown by every wait of a socket whose interrupt was raised.
class Interrupted : public Error {
 public:
  Interrupted() : Error("stopped") {}
};

/// Ends the current and all later waits of the sockets that use it. Any thread may raise it.
class Interrupt : private base::NonCopyable {
 public:
  /// Throws SystemError.
  Interrupt();
  ~Interrupt();

  void raise() const noexcept;
  /// Clears the interrupt.
  void reset() const noexcept;

  int descriptor() const { return descriptor_; }

 private:
  int descriptor_;
};

/// A TCP connection, or a socket that accepts connections. For one thread at a time. Calls wait until they
/// have finished. They throw PeerLostError if the connection ended, TimeoutError if no byte was transferred
/// within the timeout, and Interrupted. Errors name the other end.
class Socket {
 public:
  static constexpr Seconds forever{-1};

  Socket() = default;
  /// Takes ownership of the descriptor.
  Socket(int descriptor, std::string peer);
  Socket(Socket&& other) noexcept;
  Socket& operator=(Socket&& other) noexcept;
  ~Socket();

  /// Connects within `timeout`, which also becomes the timeout of each wait. Throws InvalidArgument if
  /// there is no such host.
  static Socket connect(const Address& address, Seconds timeout);
  /// Listens on an address of this machine, or with host "*" on all. Port 0 selects a free port. Throws
  /// SystemError.
  static Socket listen(const Address& address);

  /// Takes a port without listening, so that connections to it are refused, and the system does not choose it
  /// for others. Unless it `is_exclusive`, a process that asks for this very port can still listen there.
  /// Port 0 selects a free one. Throws SystemError.
  static Socket reserve(const Address& address, bool is_exclusive);
  /// Makes a reserved socket accept connections. Throws SystemError.
  void start_listening() const;

  /// Begins to connect, without waiting; see connect_result(). If the host has several addresses, successive
  /// values of `attempt` select them in turn. Throws SystemError if no descriptor is left, and other errors
  /// if the name does not resolve.
  static Socket start_connect(const Address& address, std::size_t attempt = 0);
  /// Returns 0 if start_connect() has succeeded, an errno if it has failed, and nothing while it goes on.
  std::optional<int> connect_result() const;

  /// Returns the next connection to a listening socket, or an empty socket if none is waiting. Throws as
  /// accept().
  Socket try_accept();
  /// Waits for the next connection to a listening socket, without a timeout. Throws SystemError if this
  /// process has no descriptor or memory left for it.
  Socket accept();
  /// Returns whether the address of this end is a loopback address, which other machines cannot reach.
  bool on_loopback() const;
  /// Returns the numeric address of this end. Throws SystemError.
  Address local() const;
  /// Returns the numeric address of the other end.
  Address remote() const;

  /// Makes the kernel test the connection after it was idle for `idle`, and again after each `interval`
  /// without an answer. It gives up only after 127 of these, since the owner decides; see stalled_for().
  void keep_alive(Seconds idle, Seconds interval) const;
  /// Asks for the congestion control BBR if the kernel has measured a long round trip. Unlike CUBIC, BBR does
  /// not slow down after a random loss or a pause. If the system refuses, nothing changes.
  void prefer_bbr_on_long_link() const;
  /// Returns the time since the other host has last acknowledged anything, if the kernel is repeating a
  /// packet. Returns 0 if it is not, which includes a peer that just does not read.
  Seconds stalled_for() const;

  /// Limits each wait for the other end.
  void set_timeout(Seconds timeout) { timeout_ = timeout; }

  void set_interrupt(const Interrupt& interrupt) { interrupt_ = interrupt.descriptor(); }

  void send(std::span<const std::byte> bytes);
  /// Fills `bytes` completely.
  void receive(std::span<std::byte> bytes);
  /// Waits for at least one byte, and returns how many bytes were received.
  std::size_t receive_some(std::span<std::byte> bytes);
  /// Waits until data or the end of the connection arrives, without a timeout.
  void wait();

  /// Waits until the socket has this event of poll(), for an owner that reads and writes by itself.
  void wait_for(short event) { wait_for(event, timeout_); }

  // The calls below neither wait nor throw, for event loops.

  /// The outcome of one system call.
  struct IoResult {
    std::size_t bytes = 0;
    int error = 0;  ///< errno; EAGAIN if the call would have to wait
  };

  /// Sends as much of `first` followed by `second` as fits into the send buffer.
  IoResult try_send(std::span<const std::byte> first, std::span<const std::byte> second = {}) const;
  /// Receives what has arrived; with `peek`, without consuming it. No bytes and no error means EOF.
  IoResult try_receive(std::span<std::byte> bytes, bool peek = false) const;
  /// Whether data, EOF or an error is pending.
  bool is_readable() const;
  /// Whether the other end has closed or reset the connection. There may still be data to read.
  bool has_hung_up() const;
  /// Bytes in the send buffer that the other host has not acknowledged; empty on an error.
  std::optional<std::size_t> unacknowledged_bytes() const;
  /// Bytes in the send buffer that the kernel has not transmitted even once; empty on an error.
  std::optional<std::size_t> unsent_bytes() const;

  const std::string& peer() const { return peer_; }

  /// The descriptor, which does not block. It belongs to this object.
  int descriptor() const { return descriptor_; }

  explicit operator bool() const { return descriptor_ >= 0; }

 private:
  static Socket bind_to(const Address& address, bool listens, bool reuses);
  void wait_for(short event, Seconds timeout);

  int descriptor_ = -1;
  int interrupt_ = -1;
  int connect_error_ = 0;  ///< errno if connect() failed immediately; else 0
  Seconds timeout_ = forever;
  std::string peer_;
};

/// Throws InvalidArgument if there is no such host. A name that cannot be looked up at the moment passes.
void require_known_host(const Address& address);

/// Returns the address of this machine from which it reaches a host, in numeric form. Empty if the name does
/// not resolve or there is no route. No packet is sent to the host.
std::string source_address_towards(const std::string& host);

/// Returns how many bytes the open TCP connections of this process have received, for each local address.
/// These include the connections of other libraries.
std::map<std::string, std::uint64_t> received_bytes_by_address();

/// The congestion control that this process has got on long links, such as "cubic"; empty without such a
/// link. BBR takes precedence, since the sockets of other libraries do not ask for it.
std::string long_link_congestion_control();

}  // namespace tutti::net
