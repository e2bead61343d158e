// The part of TcpConnections that sends, receives and matches messages.
#include <poll.h>
#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <list>
#include <mutex>
#include <thread>
#include <utility>

#include "transport/tcp/tcp_connections.hpp"

namespace tutti::transport {
namespace {

/// Limit for the size of a message. Longer ones are sent in parts.
constexpr std::uint64_t max_frame_bytes = std::uint64_t{1} << 40U;

/// Size of the buffer of each connection. Longer payloads are received without it.
constexpr std::size_t buffer_bytes = 16 << 10;

/// A user message is handed over in parts of this size, which stay in the cache.
constexpr std::size_t user_part_bytes = 256 << 10;

/// The most calls of advance() for which the connector's thread keeps the mutex.
constexpr int passes_per_visit = 64;
/// The time between two visits of that thread, and the time while it finds messages to move.
constexpr Seconds visit_interval{0.02};
constexpr Seconds busy_visit_interval{1e-3};
/// Once so much waits for its receives, a visit takes only one more message or part from each connection.
/// That holds back a fast sender, without stopping its short messages for good.
constexpr std::uint64_t eagerly_stored_bytes = 64 << 20;

/// Every eighth call of test() receives from all processes. The other calls only receive from the peer of the
/// tested message.
constexpr std::uint32_t tests_between_advances = 8;

/// What keep_rest() copies between two attempts to send.
constexpr std::size_t kept_part_bytes = 64 << 10;

/// Control messages for communicators that no longer exist are never used, so only the newest are kept.
constexpr std::size_t max_control_messages = 10'000;

bool header_matches(const TcpConnections::Header& expected, const TcpConnections::Header& found) {
  return found.bytes == expected.bytes && found.kind == expected.kind &&
         found.signature == expected.signature;
}

auto has_key(std::uint64_t key) {
  return [key](const TcpConnections::Handle& message) { return message->header.key == key; };
}

}  // namespace

void TcpConnections::Message::detach() {
  auto memory = spare ? std::move(spare) : allocate_payload(header.bytes);
  std::copy_n(data, header.bytes, memory.get());
  own = std::move(memory);
  data = own.get();
}

TcpConnections::Handle TcpConnections::send(Rank peer, const Header& header, const void* data,
                                            std::uint8_t number, std::shared_ptr<std::byte[]> owner) {
  const std::scoped_lock lock(connector_.mutex());
  Connection& connection = connection_to(peer, usable_number(peer, number));
  // The cast allows sends and receives to share one type. Nothing writes to the buffers of sends.
  auto* const from = static_cast<std::byte*>(const_cast<void*>(data));
  auto message = std::make_shared<Message>(Message{.peer = peer,
                                                   .connection = connection.number,
                                                   .header = header,
                                                   .data = from,
                                                   .own = std::move(owner)});
  // test() reports this. Throwing here would leave the caller's earlier receives posted.
  if (is_gone(peer)) return message;
  if (header.carries_data()) offer_pipe(connection);
  connection.sending.push_back(message);
  request_connection(connection, Seconds(0));
  send_some(connection);
  return message;
}

TcpConnections::Handle TcpConnections::send_borrowed(Rank peer, const Header& header, const std::byte* data) {
  // Allocated first, because half a message cannot be taken back. Pages that are not written cost nothing.
  const std::scoped_lock lock(connector_.mutex());
  auto spare = allocate_(header.bytes);
  Handle message = send(peer, header, data);
  message->spare = std::move(spare);
  return message;
}

void TcpConnections::keep_rest(const Handle& message) noexcept {
  const std::scoped_lock lock(connector_.mutex());
  if (!message->spare) return;
  Connection& connection = connection_to(message->peer, message->connection);
  const auto sent = [&]() -> std::size_t {
    if (message->end != 0) return message->header.bytes;
    const bool is_next = !connection.sending.empty() && connection.sending.front() == message;
    return is_next ? connection.sent - std::min(connection.sent, sizeof(Header)) : 0;
  };
  // The copy works backwards, and only while the connection is full. So a fast network needs almost none.
  for (std::size_t kept = message->header.bytes; kept > sent();) {
    const std::size_t bytes = std::min(kept - sent(), kept_part_bytes);
    kept -= bytes;
    std::copy_n(message->data + kept, bytes, message->spare.get() + kept);
    try {
      if (kept > sent()) send_some(connection);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): test() meets it again
    }
  }
  if (message->end == 0) message->own = message->spare;
  message->spare.reset();
  message->data = message->own.get();
}

void TcpConnections::serve_if_neglected() {
  const std::scoped_lock lock(connector_.mutex());
  serves_if_neglected_ = true;
}

void TcpConnections::serve_messages(net::Poller& poller) {
  if (connected_.empty()) return;
  bool is_receiving = false;
  if (!is_attended_) {
    const std::uint64_t before = stored_bytes_;
    try {
      for (int passes = 1; advance() && passes < passes_per_visit && stored_bytes_ < eagerly_stored_bytes;)
        ++passes;
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the receive of that message reports it
    }
    is_receiving = stored_bytes_ != before && stored_bytes_ < eagerly_stored_bytes;
  }
  is_attended_ = false;
  const auto is_sending = [](const Connection* connection) {
    return connection->is_open() && std::ranges::any_of(connection->sending, [](const Handle& message) {
             return message->header.kind == Kind::user;
           });
  };
  const bool is_busy = is_receiving || std::ranges::any_of(connected_, is_sending);
  poller.wake_at(poller.now() + (is_busy ? busy_visit_interval : visit_interval));
}

TcpConnections::Handle TcpConnections::receive(Rank peer, const Header& expected, void* data,
                                               std::uint8_t number) {
  auto message = std::make_shared<Message>(Message{.peer = peer,
                                                   .connection = usable_number(peer, number),
                                                   .header = expected,
                                                   .data = static_cast<std::byte*>(data)});
  const std::scoped_lock lock(connector_.mutex());
  Peer& sender = at(peer);
  const auto found = std::ranges::find_if(sender.unexpected, has_key(expected.key));
  if (found != sender.unexpected.end() && (*found)->is_complete) {
    deliver(**found, *message);
    sender.unexpected.erase(found);
  } else {
    request_connection(connection_to(peer, 0), receiver_connect_delay);
    request_connection(connection_to(peer, message->connection), receiver_connect_delay);
    sender.expected.push_back(message);  // if the message is arriving, end_message() finds this receive
  }
  return message;
}

/// Completes a receive with a message that was stored.
void TcpConnections::deliver(const Message& arrived, Message& receive) {
  if (!header_matches(receive.header, arrived.header))
    receive.other = arrived.header;
  else if (receive.header.bytes > 0)
    std::memcpy(receive.data, arrived.data, receive.header.bytes);
  receive.is_complete = true;
}

/// Whether the kernel has transmitted a message that was written to the socket.
///
/// A point-to-point message is complete only then. Its sender may exit next, while the receiver is busy for
/// long, and the first byte that reaches the closed socket makes the kernel drop all that it still holds.
bool TcpConnections::has_left_socket(const Message& message) {
  if (message.end == 0) return false;
  const net::Stream& stream = *connection_to(message.peer, message.connection).stream;
  const std::optional<std::size_t> unsent = stream.socket().unsent_bytes();
  return unsent && *unsent <= stream.written() - message.end;
}

bool TcpConnections::test(const Handle& message) {
  const std::scoped_lock lock(connector_.mutex());
  is_attended_ = true;
  if (!message->is_complete) message->is_complete = has_left_socket(*message);
  if (message->is_complete) return true;
  // Usually this only serves the connection of the message. Sometimes it serves all, because the peer may
  // be waiting for another rank, which waits for this one.
  if (++tests_ % tests_between_advances == 0) {
    advance();
  } else {
    Connection& connection = connection_to(message->peer, message->connection);
    receive_some(connection);
    send_some(connection);
  }
  if (message->is_complete) return true;
  if (!is_gone(message->peer)) return false;
  drain(message->peer);
  // The peer may have taken it just now, and left.
  if (!message->is_complete && !has_left_socket(*message)) throw_lost(message->peer);
  message->is_complete = true;
  return true;
}

std::uint64_t TcpConnections::arriving_bytes(std::uint64_t first_key, std::uint64_t last_key) const {
  const auto counts = [&](const Handle& message) {
    const Header& header = message->header;
    const bool is_of_collective = header.kind == Kind::payload || header.kind == Kind::opening;
    return is_of_collective && header.key >= first_key && header.key < last_key;
  };
  const std::scoped_lock lock(connector_.mutex());
  std::uint64_t bytes = 0;
  for (const Connection* const connection : connected_) {
    if (connection->arriving && counts(connection->arriving)) bytes += connection->received;
  }
  for (const Peer& peer : peers_) {
    for (const Handle& message : peer.unexpected) {
      if (message->is_complete && counts(message)) bytes += message->header.bytes;
    }
  }
  return bytes;
}

void TcpConnections::cancel(const Handle& message) {
  const std::scoped_lock lock(connector_.mutex());
  Peer& peer = at(message->peer);
  peer.expected.remove(message);
  if (message->connection >= peer.connections.size() || !peer.connections[message->connection]) return;
  Connection& connection = *peer.connections[message->connection];
  // The rest of a message that is on its way must be transferred, but not from or to the caller's buffer.
  const bool is_being_sent = connection.sent > 0 && connection.sending.front() == message;
  if (is_being_sent || connection.arriving == message) {
    if (!message->own) message->detach();
    return;
  }
  std::erase(connection.sending, message);
  if (connection.is_full && connection.sending.empty()) watch_output(connection, false);
}

TcpConnections::Handle TcpConnections::take_control(std::uint64_t key) {
  const std::scoped_lock lock(connector_.mutex());
  advance();
  const auto found = std::ranges::find_if(controls_, has_key(key));
  if (found == controls_.end()) return nullptr;
  Handle message = std::move(*found);
  controls_.erase(found);
  return message;
}

TcpConnections::Handle TcpConnections::take_part(std::uint64_t key, std::optional<Rank> awaited) {
  const std::scoped_lock lock(connector_.mutex());
  if (!user_parts_.contains(key)) {
    is_attended_ = true;
    awaited ? receive_some(connection_to(*awaited, 0)) : static_cast<void>(advance());
  }
  const auto parts = user_parts_.find(key);
  if (parts == user_parts_.end()) return nullptr;
  Handle part = std::move(parts->second.front());
  parts->second.pop_front();
  if (parts->second.empty()) user_parts_.erase(parts);
  stored_bytes_ -= sizeof(Message) + part->header.bytes;
  return part;
}

bool TcpConnections::advance() {
  const std::scoped_lock lock(connector_.mutex());
  is_attended_ = true;
  std::array<epoll_event, 32> ready{};
  const int count = epoll_wait(events_.number(), ready.data(), ready.size(), 0);
  for (int i = 0; i < count; ++i)
    receive_some(*static_cast<Connection*>(ready[static_cast<std::size_t>(i)].data.ptr));
  for (Connection* const connection : connected_) {
    if (connection->has_input()) receive_some(*connection);
    if (!connection->sending.empty()) send_some(*connection);
  }
  return count > 0;
}

void TcpConnections::send_some(Connection& connection) {
  while (!connection.sending.empty() && connection.is_open()) {
    Message& message = *connection.sending.front();
    net::Stream& stream = *connection.stream;
    const auto header = std::as_bytes(std::span(&message.header, 1));
    const std::size_t total = header.size() + message.header.bytes;
    std::size_t count = 0;
    if (connection.sent < total) {
      const std::size_t header_sent = std::min(header.size(), connection.sent);
      const auto payload =
          std::span(message.data, message.header.bytes).subspan(connection.sent - header_sent);
      count = connection.writes_pipe ? connection.pipe->write(header.subspan(header_sent), payload)
                                     : stream.write(header.subspan(header_sent), payload);
      connection.sent += count;
      if (count > 0) wake_peer(connection);
    }
    const bool is_sent = connection.sent == total && (stream.flush() || connection.writes_pipe);
    if (stream.is_broken()) {
      // receive_some() reports this after it has received all that the process had sent.
      connection.sending.clear();
      connection.sent = 0;
      return watch_output(connection, false);
    }
    watch_output(connection, !is_sent && count == 0);
    if (connection.is_full) return;
    if (!is_sent) continue;
    message.end = stream.written();
    if (message.header.carries_data()) connection.data_end = message.end;
    if (message.header.kind == Kind::moved) connection.writes_pipe = true;
    message.is_complete = message.header.kind != Kind::user;  // see has_left_socket()
    connection.sending.pop_front();
    connection.sent = 0;
  }
}

/// Sets the epoll events for which wait() returns. Incoming data is always one of them.
void TcpConnections::watch_output(Connection& connection, bool is_full) {
  if (std::exchange(connection.is_full, is_full) == is_full || connection.writes_pipe) return;
  epoll_event event{.events = EPOLLIN | (is_full ? EPOLLOUT : 0U), .data = {.ptr = &connection}};
  epoll_ctl(events_.number(), EPOLL_CTL_MOD, connection.stream->socket().descriptor(), &event);
}

/// Sets the sleep flag of every pipe. Returns false if one is already readable or writable.
bool TcpConnections::may_sleep() {
  const std::scoped_lock lock(connector_.mutex());
  return std::ranges::all_of(connected_, [](Connection* connection) {
    return connection->has_ended || !connection->reads_pipe ||
           connection->pipe->prepare_sleep(connection->writes_pipe && connection->is_full);
  });
}

void TcpConnections::wait(Seconds timeout) {
  if (!may_sleep()) return std::this_thread::yield();
  pollfd watched{.fd = events_.number(), .events = POLLIN, .revents = 0};
  const auto nanoseconds = static_cast<long>(timeout.count() * 1e9);
  const timespec limit{.tv_sec = nanoseconds / 1'000'000'000, .tv_nsec = nanoseconds % 1'000'000'000};
  ppoll(&watched, 1, &limit, nullptr);
}

/// Receives until a message is complete, or no more data has arrived. The caller can then post the next
/// receive, so that the payload of the next message need not be stored. But it leaves nothing in the stream,
/// where wait() would not see it.
void TcpConnections::receive_some(Connection& connection) {
  for (bool has_more = true; has_more && connection.is_open();) {
    // A whole header is unread only after process_unread() has thrown. read() needs room in the buffer.
    if (connection.unread.size() >= sizeof(Header) && process_unread(connection)) return;
    if (connection.has_ended) return;
    has_more = read(connection);
    if (process_unread(connection)) has_more = false;
    has_more = has_more || connection.stream->has_input();
  }
}

/// Reads data that has arrived. Returns false if the socket has no more at the moment.
bool TcpConnections::read(Connection& connection) {
  const std::size_t missing =
      connection.arriving ? connection.arriving->header.bytes - connection.received : 0;
  // A long payload is received without a copy. At this point, all data before it was processed.
  const bool is_direct = missing >= buffer_bytes;
  std::span<std::byte> to;
  if (is_direct) {
    to = {connection.arriving->data + connection.received, missing};
  } else {
    connection.buffer.resize(buffer_bytes);
    std::ranges::copy(connection.unread, connection.buffer.begin());
    connection.unread = std::span(connection.buffer).first(connection.unread.size());
    to = std::span(connection.buffer).subspan(connection.unread.size());
  }
  const std::size_t bytes = connection.reads_pipe ? read_pipe(connection, to) : connection.stream->read(to);
  // EOF on the socket counts only once the pipe is empty.
  const bool has_pipe_data = connection.reads_pipe && (bytes > 0 || connection.pipe->has_input());
  if (connection.stream->end() != net::Stream::End::none && !has_pipe_data) disconnect(connection);
  if (bytes == 0) return false;
  connection.is_confirmed = true;
  if (is_direct)
    connection.received += bytes;
  else
    connection.unread = std::span(connection.buffer).first(connection.unread.size() + bytes);
  return bytes == to.size() || connection.reads_pipe;
}

/// Assigns the data that was read to messages. Returns whether one is complete.
bool TcpConnections::process_unread(Connection& connection) {
  for (bool ends_message = false;; ends_message = true) {
    if (const Handle& part = connection.previous_part) {
      begin_part(connection, part->header, part->bytes_before + part->header.bytes, part->bytes_after);
    } else if (!connection.arriving) {
      Header header;
      if (connection.unread.size() < sizeof header) return ends_message;
      std::memcpy(&header, connection.unread.data(), sizeof header);
      // A process of this group does not send such messages, so the connection cannot be used any more.
      if (header.bytes > max_frame_bytes || header.kind > Kind::failure) {
        connection.stream->reject();
        disconnect(connection);
        return false;
      }
      begin_message(connection, header);
      // Only now, since there may be no memory for the payload.
      connection.unread = connection.unread.subspan(sizeof header);
    }
    const std::size_t missing = connection.arriving->header.bytes - connection.received;
    const auto part = connection.unread.first(std::min(missing, connection.unread.size()));
    std::ranges::copy(part, connection.arriving->data + connection.received);
    connection.unread = connection.unread.subspan(part.size());
    connection.received += part.size();
    if (part.size() < missing) return ends_message;
    end_message(connection);
  }
}

/// Finds the memory for the payload of a message whose header has arrived.
void TcpConnections::begin_message(Connection& connection, const Header& header) {
  if (header.kind == Kind::user) return begin_part(connection, header, 0, header.bytes);
  Peer& peer = at(connection.peer);
  const bool is_payload = header.kind == Kind::payload || header.kind == Kind::opening;
  const auto found = std::ranges::find_if(peer.expected, has_key(header.key));
  if (is_payload && found != peer.expected.end() && header_matches((*found)->header, header)) {
    connection.arriving = *found;
    connection.arriving->connection = connection.number;
    peer.expected.erase(found);
    return;
  }
  const auto memory = is_payload ? allocate_(header.bytes) : allocate_payload(header.bytes);
  connection.arriving = std::make_shared<Message>(Message{.peer = connection.peer,
                                                          .connection = connection.number,
                                                          .header = header,
                                                          .data = memory.get(),
                                                          .own = memory});
  if (is_payload) peer.unexpected.push_back(connection.arriving);
}

/// Finds the memory for the next part of a user message, of which `left` bytes are still to come.
void TcpConnections::begin_part(Connection& connection, Header header, std::size_t before, std::size_t left) {
  header.bytes = std::min(left, user_part_bytes);
  const auto memory =
      header.bytes == user_part_bytes ? allocate_(header.bytes) : allocate_payload(header.bytes);
  connection.arriving = std::make_shared<Message>(Message{.peer = connection.peer,
                                                          .connection = connection.number,
                                                          .header = header,
                                                          .data = memory.get(),
                                                          .own = memory,
                                                          .bytes_before = before,
                                                          .bytes_after = left - header.bytes});
  connection.previous_part.reset();
}

void TcpConnections::end_message(Connection& connection) {
  Peer& peer = at(connection.peer);
  const Handle message = std::exchange(connection.arriving, nullptr);
  const Header& header = message->header;
  connection.received = 0;
  message->is_complete = true;
  if (message->bytes_after > 0) connection.previous_part = message;
  if (header.kind == Kind::goodbye) {
    ++peer.goodbyes;
    peer.expected_goodbyes = header.sequence;
  }
  if (header.kind == Kind::failure) {
    // If the sender exits next, this process reports that exit. The failure must enter the tree before it.
    const std::string_view bytes(reinterpret_cast<const char*>(message->data), header.bytes);
    if (receive_relayed(bytes)) watch_->relay(bytes);
    return;
  }
  if (header.kind == Kind::offer) return handle_offer(connection, *message);
  if (header.kind == Kind::moved) return handle_moved(connection);
  if (header.carries_data() && !connection.has_offered) {
    offer_pipe(connection);
    send_some(connection);
  }
  if (header.kind == Kind::control || header.kind == Kind::user) add_to_inbox(message);
  if (!message->own) return;  // it has arrived in the buffer of its receive
  // A receive may have been posted while the message was arriving.
  const auto found = std::ranges::find_if(peer.expected, has_key(header.key));
  if (found == peer.expected.end() || peer.unexpected.remove(message) == 0) return;
  deliver(*message, **found);
  peer.expected.erase(found);
}

void TcpConnections::add_to_inbox(Handle message) {
  if (message->header.kind == Kind::user) {
    stored_bytes_ += sizeof(Message) + message->header.bytes;
    std::list<Handle> part{message};  // allocated first, so that no list is left empty
    std::list<Handle>& parts = user_parts_[message->header.key];
    return parts.splice(parts.end(), part);
  }
  if (controls_.size() >= max_control_messages) controls_.pop_front();
  controls_.push_back(std::move(message));
}

}  // namespace tutti::transport
