#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "transport/descriptor.hpp"
#include "transport/tcp/connector.hpp"
#include "transport/tcp/pipe.hpp"
#include "transport/tcp/process_watch.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Sends the messages between this process and the others of a group by TCP. Thread-safe.
///
/// A message consists of a header and its payload. If the receive is posted already, the payload is written
/// to its buffer at once. Otherwise it is stored until then.
///
/// Two processes are connected when they first exchange a message. Large calls open further connections. On a
/// long link, one lost packet halves the bandwidth of a connection for many round trips. On a short link,
/// clouds limit the bandwidth of each connection, and bonds choose one path for each. See Tag::connection.
///
/// Within a machine, a connection moves to a Pipe in shared memory, without any rank waiting:
///
/// 1. When the connection first carries data, the lower rank creates the pipe and sends an `offer`.
/// 2. If the other rank can open it, it sends `moved`. Otherwise nothing changes.
/// 3. The lower rank answers with `moved`.
///
/// `moved` is the last message that a process writes to the socket, so all messages stay in order. Afterwards
/// the socket carries only single bytes that wake the other process, and EOF on it means that the process
/// has exited.
class TcpConnections final : private Connector::Client, private base::NonCopyable {
 public:
  /// Uses the connector of `watch`. All ranks must have this object before any of them sends. Throws
  /// SystemError.
  explicit TcpConnections(std::shared_ptr<ProcessWatch> watch);
  /// Tells the connected processes that this one leaves, and waits until they have what it has sent.
  ~TcpConnections() override;

  /// Kinds of messages. An `opening` is the first message of an operation and has its signature. A `goodbye`
  /// announces that the process leaves the group. The kinds `control` and `user` need no receive.
  /// The payload of a `failure` is a control message and the process that first sent it.
  enum class Kind : std::uint8_t { payload, opening, control, goodbye, user, offer, moved, failure };

  /// Precedes the payload of each message.
  struct Header {
    std::uint64_t key = 0;  ///< identifies the communicator and the tag
    std::uint64_t bytes = 0;
    Kind kind = Kind::payload;
    ControlMessage::Kind control = {};
    ControlMessage::Kind cause = {};
    std::uint8_t unused = 0;  ///< instead of padding, which would send stray bytes of memory
    /// A ControlMessage's sequence, a UserMessage's tag, or the number of connections that get a goodbye.
    std::uint32_t sequence = 0;
    Signature signature = {};
    /// The kernel often copies a payload to this header's size past a page boundary, and large tensors begin
    /// 64 bytes past one. AMD Zen 3 copies several times slower if the two offsets are 1 to 31 bytes apart.
    std::array<std::byte, 24> padding = {};

    /// Whether the message belongs to a call of the program.
    bool carries_data() const { return kind == Kind::payload || kind == Kind::opening || kind == Kind::user; }
  };

  /// A message that is sent or received.
  struct Message {
    Rank peer = 0;
    std::uint8_t connection = 0;  ///< the number of the connection that carries it
    Header header = {};           ///< for a receive, it is the header that the message should have
    std::byte* data = nullptr;
    bool is_complete = false;
    std::uint64_t end = 0;             ///< Stream::written() after the last byte of a send; 0 before
    std::optional<Header> other = {};  ///< header of the message that arrived, if it does not match `header`
    std::shared_ptr<std::byte[]> own = {};    ///< memory of `data` if it does not belong to the caller
    std::shared_ptr<std::byte[]> spare = {};  ///< untouched memory for keep_rest()
    std::size_t bytes_before = 0;             ///< for a part of an arriving user message; see UserMessage
    std::size_t bytes_after = 0;

    /// Copies the payload, so that the memory of the caller is not used any more.
    void detach();
  };

  using Handle = std::shared_ptr<Message>;

  Rank rank() const { return connector_.rank(); }

  Rank size() const { return connector_.size(); }

  ProcessWatch& watch() const { return *watch_; }

  /// Chooses the flows() by the one-way latency of the network and the number of ranks that share the link of
  /// a node, unless TUTTI_CONNECTIONS has set them. No message may be in flight.
  void choose_flows(Seconds latency, Rank ranks_of_node);

  /// Lets connections inside this machine move to shared memory; see make_process_memory_factory() for
  /// `limit`.
  void use_shared_memory(std::uint64_t limit);

  using Allocator = std::function<std::shared_ptr<std::byte[]>(std::size_t bytes)>;
  /// Sets where a message is stored if it arrives before its receive is posted, or by keep_rest().
  void set_allocator(Allocator allocate);

  Flows flows() const { return flows_; }

  /// Starts to send a message. `data` must not change until it is complete. If `owner` is set, the message
  /// keeps that memory alive. For `number`, see Tag::connection.
  Handle send(Rank peer, const Header& header, const void* data, std::uint8_t number = 0,
              std::shared_ptr<std::byte[]> owner = {});
  /// Like send(), but the caller can get `data` back at any time with keep_rest().
  Handle send_borrowed(Rank peer, const Header& header, const std::byte* data);
  /// Copies what has not been sent yet of such a message.
  void keep_rest(const Handle& message) noexcept;
  /// Starts to receive the next message with the key of `expected`. If the size or signature of the message
  /// differs, nothing is written to `data`, and Message::other is set.
  Handle receive(Rank peer, const Header& expected, void* data, std::uint8_t number = 0);
  /// Returns whether a message is complete. Throws PeerLostError if it cannot complete, because the other
  /// process is lost or has left.
  bool test(const Handle& message);
  /// Waits until a connection can be read, or written if a message could not be sent completely. Returns
  /// after `timeout` at the latest.
  void wait(Seconds timeout);

  /// Sends and receives what is possible without waiting. Returns whether any socket was ready.
  bool advance();

  /// From now on, the connector's thread moves point-to-point messages while no other thread does. A program
  /// that also uses MPI may wait there for a rank that waits for such a message, or for room to send one.
  void serve_if_neglected();

  /// See Transport::arriving_bytes(). Counts the messages whose keys are in [first_key, last_key).
  std::uint64_t arriving_bytes(std::uint64_t first_key, std::uint64_t last_key) const;

  /// Cancels a message. Its buffer is not used afterwards.
  void cancel(const Handle& message);

  /// Removes and returns the oldest control message with this key. Null if there is none.
  Handle take_control(std::uint64_t key);
  /// The same for a point-to-point message, or a part of one. It reads only from `awaited`, if that is set.
  Handle take_part(std::uint64_t key, std::optional<Rank> awaited);

  /// Sends a control message to one process, and connects to it if necessary.
  void send_control(Rank peer, const Header& header, const std::string& text);
  /// Sends a control message to all `processes` of a communicator, without connecting to any. Those that are
  /// not connected get it when they are.
  void announce(const std::vector<Rank>& processes, const Header& header, const std::string& text);
  /// Announces a failure that the process `reporter` has found, and also sends it through the ProcessWatch,
  /// so that all `processes` get it at once. Each of them receives only the first failure of a communicator,
  /// as a control message from `reporter`.
  void announce_failure(const std::vector<Rank>& processes, Rank reporter, const Header& header,
                        const std::string& text);

  /// Returns a number that no communicator of this process has.
  std::uint64_t next_number() const { return next_number_; }

  /// Marks a communicator number as taken.
  void use_number(std::uint64_t number) { next_number_ = number + 1; }

  /// Returns the processes that are lost, causes first. All that they have sent has been received.
  std::vector<Rank> lost();
  /// Whether a process has left the group. To find out, this connects to it soon.
  bool has_left(Rank peer);

  /// Describes a process: "node7, pid 4711".
  const std::string& location(Rank peer) const { return connector_.contact(peer).location; }

 private:
  /// See Peer::gone_deadline.
  static constexpr Seconds linger_timeout{2};
  /// How long a receiver waits for the sender to connect before it tries itself. The sender may have left, or
  /// may be unable to reach a receiver behind NAT.
  static constexpr Seconds receiver_connect_delay{0.2};

  /// Returns a control message that owns its text.
  static Message control_message(Rank peer, Header header, std::string_view text);

  /// One connection to a peer, which may not be established yet.
  struct Connection {
    Rank peer = 0;
    std::uint8_t number = 0;
    std::unique_ptr<net::Stream> stream = {};   ///< null until it is connected
    std::optional<Seconds> connect_delay = {};  ///< set while a connection is requested
    /// Whether the peer is known to have finished the handshake. Until then, it may leave without a goodbye,
    /// so EOF is not a loss.
    bool is_confirmed = false;
    bool has_ended = false;
    bool is_behind_nat = false;  ///< the peer connected from an address that it has not published
    std::uint64_t data_end = 0;  ///< Message::end of the last send, except for control messages
    std::deque<Handle> sending = {};
    bool is_full = false;  ///< whether the send buffer of the socket is full
    std::size_t sent = 0;  ///< bytes of the first message in `sending` that were sent, including its header
    Handle arriving = {};  ///< message that is being received; null until its header is complete
    Handle previous_part = {};           ///< set while the next part of a user message has no memory yet
    std::size_t received = 0;            ///< bytes of its payload so far
    std::vector<std::byte> buffer = {};  ///< receive buffer, except for long payloads
    std::span<std::byte> unread = {};    ///< part of `buffer` that belongs to no message yet
    std::unique_ptr<Pipe> pipe = {};
    bool has_offered = false;  ///< whether this process has tried to create a pipe
    bool reads_pipe = false;   ///< whether incoming data has switched to the pipe
    bool writes_pipe = false;  ///< whether outgoing data has switched to the pipe

    bool is_open() const { return stream && !has_ended; }

    /// Whether there is input that no poll() of the socket reports.
    bool has_input() const { return stream->has_input() || (reads_pipe && pipe->has_input()); }
  };

  struct Peer {
    std::vector<std::unique_ptr<Connection>> connections = {};  ///< by number; null if never used
    std::list<Handle> expected = {};    ///< posted receives whose message has not arrived
    std::list<Handle> unexpected = {};  ///< messages that arrived before their receive was posted
    std::uint32_t goodbyes = 0;
    std::uint32_t expected_goodbyes = 0;
    std::string problem = {};  ///< why connecting has failed; empty if it has not
    /// When to stop waiting for the ProcessWatch to explain a connection that has ended, or for the last
    /// bytes of a process that has ended.
    std::optional<Seconds> gone_deadline = {};

    bool is_connected(std::uint8_t number) const {
      return number < connections.size() && connections[number] && connections[number]->stream;
    }

    /// Connections are not ordered with respect to each other, so data may arrive until each has had its
    /// goodbye.
    bool has_closed_all_connections() const { return goodbyes > 0 && goodbyes >= expected_goodbyes; }
  };

  /// A control message for all ranks of a communicator, of which some were not connected.
  struct Announcement {
    std::vector<bool> is_owed;  ///< by process
    Header header;
    std::string text;
  };

  bool accepts(Rank peer, std::uint8_t number) const override;
  void connected(Rank peer, std::uint8_t number, std::unique_ptr<net::Stream> stream,
                 bool is_outgoing) override;
  void is_failing(Rank peer, std::uint8_t number, net::Dial::Failure failure) override;
  void unreachable(Rank peer, std::uint8_t number, net::Dial::Failure failure,
                   const std::string& problem) override;
  void serve(net::Poller& poller) override;
  void serve_messages(net::Poller& poller);
  bool receive_relayed(std::string_view bytes);

  Peer& at(Rank peer) { return peers_[static_cast<std::size_t>(peer)]; }

  std::uint8_t usable_number(Rank peer, std::uint8_t number) const;
  Connection& connection_to(Rank peer, std::uint8_t number);
  void await_acknowledgements(std::unique_lock<std::recursive_mutex>& lock);
  void request_connection(Connection& connection, Seconds delay);
  bool is_gone(Rank peer);
  bool has_left_socket(const Message& message);
  bool is_on_this_machine(Rank peer) const;
  void offer_pipe(Connection& connection);
  void handle_offer(Connection& connection, const Message& message);
  void handle_moved(Connection& connection);
  void send_moved(Connection& connection);
  static std::size_t read_pipe(Connection& connection, std::span<std::byte> bytes);
  static void wake_peer(Connection& connection);
  bool may_sleep();
  void send_some(Connection& connection);
  void watch_output(Connection& connection, bool is_full);
  void receive_some(Connection& connection);
  bool read(Connection& connection);
  bool process_unread(Connection& connection);
  void begin_message(Connection& connection, const Header& header);
  void begin_part(Connection& connection, Header header, std::size_t before, std::size_t left);
  void end_message(Connection& connection);
  void add_to_inbox(Handle message);
  static void deliver(const Message& arrived, Message& receive);
  void disconnect(Connection& connection);
  void drain(Rank peer);
  [[noreturn]] void throw_lost(Rank gone);

  const std::shared_ptr<ProcessWatch> watch_;
  Connector& connector_;  ///< its mutex guards all members
  std::vector<Peer> peers_;
  std::vector<Connection*> connected_;  ///< all connections that have a stream
  std::atomic<Flows> flows_;
  Allocator allocate_ = allocate_payload;
  // The messages that need no receive, oldest first.
  std::deque<Handle> controls_;
  std::map<std::uint64_t, std::list<Handle>> user_parts_;  ///< by key; no list is empty
  std::uint64_t stored_bytes_ = 0;                         ///< the memory of `user_parts_`
  std::deque<Announcement> announcements_;
  /// The communicators whose failure was relayed, each as its key and its first process.
  std::set<std::pair<std::uint64_t, Rank>> relayed_failures_;
  std::atomic<std::uint64_t> next_number_ = 1;
  Descriptor events_;        ///< an epoll instance that watches all sockets
  std::uint32_t tests_ = 0;  ///< number of calls of test() that found an incomplete message
  Seconds next_check_{0};
  std::size_t ring_bytes_ = 0;  ///< ring size of new pipes; 0 disables them
  std::uint64_t shared_limit_ = 0;
  bool has_failed_ = false;  ///< whether this process has found and announced a failure
  bool serves_if_neglected_ = false;
  bool is_attended_ = false;  ///< whether another thread has moved messages since the connector's last visit
};

}  // namespace tutti::transport
