#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/log.hpp"
#include "base/non_copyable.hpp"
#include "base/socket.hpp"
#include "transport/transport.hpp"
#include "tutti/join.hpp"

namespace tutti::transport {

/// TCP connections between this process and all others of a group: one for each pair. Not thread-safe.
///
/// A message consists of a header and its payload. If the receive is posted already, the payload is written
/// to its buffer at once. Otherwise it is stored until then.
class TcpConnections : private base::NonCopyable {
 public:
  /// Connects the processes. Blocking. Connections without the secret of the group are closed, and `log`
  /// tells their address. Throws TimeoutError, PeerLostError and SystemError.
  TcpConnections(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log);
  /// Sends what remains, for at most two seconds, and tells the other processes that this one leaves.
  ~TcpConnections();

  /// Kinds of messages. An `opening` is the first message of an operation and has its signature. A `farewell`
  /// announces that the process leaves the group. The kinds `control` and `user` need no receive; see take().
  enum class Kind : std::uint8_t { payload, opening, control, farewell, user };

  /// Precedes the payload of each message.
  struct Header {
    std::uint64_t key = 0;  ///< identifies the communicator and the tag
    std::uint64_t bytes = 0;
    Kind kind = Kind::payload;
    ControlMessage::Kind control = {};
    std::uint32_t sequence = 0;  ///< that of a ControlMessage, or the tag of a UserMessage
    Signature signature = {};
  };

  /// A message that is sent or received.
  struct Message {
    Rank peer = 0;
    Header header = {};  ///< for a receive, it is the header that the message should have
    std::byte* data = nullptr;
    bool is_complete = false;
    std::uint64_t end = 0;             ///< Peer::written after the last byte of a send; 0 before
    std::optional<Header> other = {};  ///< header of the message that arrived, if it does not match `header`
    std::shared_ptr<std::byte[]> own = {};  ///< memory of `data` if it does not belong to the caller

    /// Copies the payload, so that the memory of the caller is not used any more.
    void detach();
  };

  using Handle = std::shared_ptr<Message>;

  Rank rank() const { return rank_; }

  Rank size() const { return static_cast<Rank>(peers_.size()); }

  /// Starts to send a message. `data` must not change until it is complete. If `owner` is set, the message
  /// keeps that memory alive.
  Handle send(Rank peer, const Header& header, const void* data, std::shared_ptr<std::byte[]> owner = {});
  /// Starts to receive the next message with the key of `expected`. If the size or signature of the message
  /// is another one, nothing is written to `data`, and Message::other is set.
  Handle receive(Rank peer, const Header& expected, void* data);
  /// Returns whether a message is complete. Throws PeerLostError if it cannot complete, because the other
  /// process has ended or left.
  bool test(const Handle& message);
  /// Waits until a connection can be read, or written if a message could not be sent completely. Returns
  /// after `most` at the latest. Any thread may call it at any time.
  void wait(Seconds most) const;

  /// Sends and receives what is possible without waiting.
  void advance();

  /// Gives up a message. Its buffer is not used afterwards.
  void cancel(const Handle& message);

  /// Removes and returns the oldest complete message with this key, of a kind that needs no receive. Null if
  /// there is none.
  Handle take(std::uint64_t key, Kind kind);

  /// Returns a number that no communicator of this process has.
  std::uint64_t next_number() const { return next_number_; }

  /// Tells that a communicator has this number.
  void use_number(std::uint64_t number) { next_number_ = number + 1; }

  /// Returns the processes that have ended without a farewell.
  std::vector<Rank> ended() const;

  /// Describes a process: "node7, pid 4711".
  const std::string& location(Rank peer) const { return at(peer).location; }

  /// Identifies the machine of each process by the lowest rank on it.
  const std::vector<Rank>& machines() const { return machines_; }

 private:
  struct Peer {
    base::Socket socket = {};
    std::shared_ptr<void> closed_in_children = {};
    std::string location = {};
    bool has_ended = false;
    bool has_left = false;  ///< whether it has announced that it leaves the group
    std::deque<Handle> sending = {};
    bool is_full = false;  ///< whether the send buffer of the socket is full
    std::size_t sent = 0;  ///< bytes of the first message in `sending` that were sent, including its header
    std::uint64_t written = 0;        ///< all bytes that were written to the socket
    std::list<Handle> expected = {};  ///< posted receives whose message has not arrived
    std::list<Handle> early = {};     ///< messages that arrived before their receive was posted
    Handle arriving = {};             ///< message that is being received; null until its header is complete
    std::size_t received = 0;         ///< bytes of its payload so far
    std::vector<std::byte> buffer = {};  ///< receive buffer, except for long payloads
    std::span<std::byte> unread = {};    ///< part of `buffer` that belongs to no message yet
  };

  const Peer& at(Rank peer) const { return peers_[static_cast<std::size_t>(peer)]; }

  Peer& at(Rank peer) { return peers_[static_cast<std::size_t>(peer)]; }

  void connect(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log);
  void accept(base::Socket& listener, const std::string& secret, Seconds deadline, const base::Log& log);
  bool has_left_socket(const Message& message) const;
  void send_some(Peer& peer);
  void watch(Peer& peer, bool is_full);
  void receive_some(Rank number);
  bool read(Peer& peer);
  bool process_unread(Rank number);
  void begin_message(Rank number, const Header& header);
  void end_message(Rank number);
  static void deliver(const Message& arrived, Message& receive);
  void disconnect(Peer& peer);
  [[noreturn]] void throw_lost(Rank lost);

  bool is_gone(Rank peer) const { return at(peer).has_ended || at(peer).has_left; }

  Rank rank_;
  std::vector<Peer> peers_;
  std::vector<Rank> machines_;
  std::deque<Handle> inbox_;  ///< the messages for take(), oldest first
  std::uint64_t next_number_ = 1;
  int events_ = -1;          ///< an epoll instance that watches all sockets
  std::uint32_t tests_ = 0;  ///< number of calls of test() that found an incomplete message
};

}  // namespace tutti::transport
