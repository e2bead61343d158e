#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "net/poller.hpp"
#include "net/socket.hpp"
#include "net/tls.hpp"

namespace tutti::net {

/// A TCP connection, with or without TLS, whose calls never block. They do not throw for anything that the
/// other end does: the connection ends instead; see end(). Forked children do not inherit it. Not
/// thread-safe.
class Stream : private base::NonCopyable {
 public:
  /// How a connection has ended.
  enum class End : std::uint8_t {
    none,       ///< it is open
    closed,     ///< by the other end, or by its kernel when the process ended
    reset,      ///< by a firewall, or by a kernel whose process ended with unread data or no longer exists
    timed_out,  ///< this kernel has given up its retransmissions
    corrupt,    ///< the bytes were altered on their way, or violate the protocol
    other_key,  ///< the two ends of a TLS handshake have different secrets
    no_proof,   ///< the other end of a TLS handshake has used no secret
  };

  explicit Stream(Socket socket);

  /// Encrypts everything from now on. Call handshake() until it returns true, before all other calls.
  void start_tls(Tls::Role role, const PreSharedKey& key);
  /// Continues the TLS handshake. Returns true if it is complete, or if there is no TLS.
  bool handshake();
  /// Continues without TLS. Both ends must do so at the same place of their conversation.
  void stop_tls();

  /// Whether one of the two ends has asked that TLS continues after their handshake.
  bool keeps_tls() const { return keeps_tls_; }

  void keep_tls() { keeps_tls_ = true; }

  /// Returns the next byte as it has arrived, without removing it.
  std::optional<char> peek();
  /// Reads what has arrived, and returns the number of bytes.
  std::size_t read(std::span<std::byte> bytes);

  /// Whether read() may return bytes that have already left the socket, so that no poll() reports them.
  bool has_input() const { return may_decrypt_ || !unread_.empty(); }

  /// Returns the next `size` bytes when all of them have arrived. Repeat it with the same size until then.
  std::optional<std::string> take(std::size_t size);
  /// Returns the next string that the other end has passed to send_frame(), when it has arrived. One of more
  /// than `max_size` bytes ends the connection.
  std::optional<std::string> take_frame(std::size_t max_size);

  /// Accepts a part of `first` followed by `second`, and returns its size; 0 if the socket is full. With TLS,
  /// the bytes have left this object only when flush() returns true.
  std::size_t write(std::span<const std::byte> first, std::span<const std::byte> second);
  /// Accepts all bytes, and keeps those for flush() that do not fit into the socket.
  void send(std::string_view bytes);
  /// Does the same for a string and its length.
  void send_frame(std::string_view frame);
  /// Passes the bytes that were accepted to the socket. Returns whether none remain.
  bool flush();

  bool has_output() const { return output_sent_ < output_.size(); }

  /// Whether writing has failed. end() tells why, after all that has arrived was read.
  bool is_broken() const { return write_error_ != 0 || end_ != End::none; }

  /// Number of bytes that were passed to the socket.
  std::uint64_t written() const { return written_; }

  End end() const { return end_; }

  /// Ends the connection because the other end has violated the protocol.
  void reject() { end_ = End::corrupt; }

  /// Lets the poller wait for input, and for room if there is output.
  void watch(Poller& poller) const;

  const Socket& socket() const { return socket_; }

  Socket& socket() { return socket_; }

 private:
  std::size_t receive(std::span<std::byte> bytes, bool peek = false);
  std::size_t transmit(std::span<const std::byte> first, std::span<const std::byte> second = {});
  bool receive_encrypted();
  void collect_encrypted();
  template <class Call>
  auto with_tls(const Call& call) -> decltype(call());

  Socket socket_;
  std::shared_ptr<void> closed_in_children_;
  std::unique_ptr<Tls> tls_;  ///< null without TLS
  bool keeps_tls_ = false;
  bool may_decrypt_ = false;                 ///< false if `tls_` has asked for more input
  std::vector<std::byte> unread_;            ///< what had arrived behind the last TLS record at stop_tls()
  std::string taken_;                        ///< what has arrived for take()
  std::optional<std::uint32_t> frame_size_;  ///< of the frame that is arriving
  std::vector<std::byte> output_;            ///< bytes for the socket
  std::size_t output_sent_ = 0;              ///< the part of `output_` that it has taken
  std::uint64_t written_ = 0;
  int write_error_ = 0;  ///< errno of a write that has failed
  End end_ = End::none;
};

}  // namespace tutti::net
