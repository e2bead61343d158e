#include "transport/tcp_connections.hpp"

#include <linux/sockios.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <thread>
#include <utility>

#include "base/error.hpp"

namespace tutti::transport {
namespace {

/// Limit for the size of a message. Longer ones are sent in parts.
constexpr std::uint64_t most_bytes = std::uint64_t{1} << 40U;

/// Size of the buffer of each connection. Longer payloads are received without it.
constexpr std::size_t buffer_bytes = 16 << 10;

/// Every eighth call of test() receives from all processes. The other calls only receive from the peer of the
/// tested message.
constexpr std::uint32_t tests_between_advances = 8;

/// Whether a received header is the expected one.
bool fits(const TcpConnections::Header& expected, const TcpConnections::Header& found) {
  return found.bytes == expected.bytes && found.kind == expected.kind &&
         found.signature == expected.signature;
}

/// Returns a condition for messages with this key.
auto has_key(std::uint64_t key) {
  return [key](const TcpConnections::Handle& message) { return message->header.key == key; };
}

}  // namespace

TcpConnections::TcpConnections(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log)
    : rank_(rendezvous.rank),
      peers_(static_cast<std::size_t>(rendezvous.size)),
      events_(epoll_create1(EPOLL_CLOEXEC)) {
  if (events_ < 0) base::fail<SystemError>("cannot watch connections: {}", base::errno_text(errno));
  try {
    connect(rendezvous, options, log);
  } catch (...) {
    close(events_);
    throw;
  }
}

TcpConnections::~TcpConnections() {
  const base::SteadyClock clock;
  const Seconds deadline = clock.now() + Seconds(2);
  for (Rank peer = 0; peer < size(); ++peer) {
    if (peer == rank_ || is_gone(peer)) continue;
    send(peer, {.kind = Kind::farewell}, nullptr);
  }
  // Closing a socket that still has unread input resets the connection, and output that the peer has not yet
  // received is lost. So this keeps reading until the peers have acknowledged all output.
  const auto has_output = [](const Peer& peer) {
    int unacknowledged = 0;
    if (peer.socket) ioctl(peer.socket.descriptor(), SIOCOUTQ, &unacknowledged);
    return !peer.has_ended && (!peer.sending.empty() || unacknowledged > 0);
  };
  while (std::ranges::any_of(peers_, has_output) && clock.now() < deadline) {
    advance();
    std::this_thread::yield();
  }
  close(events_);
}

/// Throws PeerLostError for a process that is gone. It may have given up because another one has ended, so
/// the error names some of those too.
void TcpConnections::throw_lost(Rank lost) {
  constexpr std::size_t most_others = 8;
  for (Rank peer = 0; peer < size(); ++peer) {
    if (peer == rank_) continue;
    // A closed connection is read to its end, where there may be a farewell.
    pollfd closed{at(peer).socket.descriptor(), POLLRDHUP, 0};
    while (!at(peer).has_ended && poll(&closed, 1, 0) == 1) receive_some(peer);
  }
  const auto describe = [this](Rank peer) {
    return at(peer).has_left ? fmt::format("rank {} ({}) has left the group", peer, location(peer))
                             : fmt::format("the process of rank {} ({}) has ended", peer, location(peer));
  };
  std::vector<Rank> others = ended();
  std::erase(others, lost);
  std::string text = describe(lost);
  for (std::size_t i = 0; i < std::min(others.size(), most_others); ++i) text += "; " + describe(others[i]);
  if (others.size() > most_others) text += fmt::format("; so have {} more", others.size() - most_others);
  base::fail<PeerLostError>("{}", text);
}

void TcpConnections::Message::detach() {
  auto memory = allocate_payload(header.bytes);
  std::copy_n(data, header.bytes, memory.get());
  own = std::move(memory);
  data = own.get();
}

TcpConnections::Handle TcpConnections::send(Rank peer, const Header& header, const void* data,
                                            std::shared_ptr<std::byte[]> owner) {
  // The cast allows sends and receives to share one type. Nothing writes to the buffers of sends.
  auto* const from = static_cast<std::byte*>(const_cast<void*>(data));
  const auto message = std::make_shared<Message>(
      Message{.peer = peer, .header = header, .data = from, .own = std::move(owner)});
  // test() reports this. Throwing here would leave the caller's earlier receives posted.
  if (is_gone(peer)) return message;
  at(peer).sending.push_back(message);
  send_some(at(peer));
  return message;
}

TcpConnections::Handle TcpConnections::receive(Rank peer, const Header& expected, void* data) {
  const auto message = std::make_shared<Message>(
      Message{.peer = peer, .header = expected, .data = static_cast<std::byte*>(data)});
  Peer& sender = at(peer);
  const auto found = std::ranges::find_if(sender.early, has_key(expected.key));
  if (found != sender.early.end() && (*found)->is_complete) {
    deliver(**found, *message);
    sender.early.erase(found);
  } else {
    sender.expected.push_back(message);  // if the message is arriving, end_message() finds this receive
  }
  return message;
}

/// Completes a receive with a message that was stored.
void TcpConnections::deliver(const Message& arrived, Message& receive) {
  if (!fits(receive.header, arrived.header))
    receive.other = arrived.header;
  else if (receive.header.bytes > 0)
    std::memcpy(receive.data, arrived.data, receive.header.bytes);
  receive.is_complete = true;
}

/// Whether the kernel has transmitted a message that was written to the socket.
///
/// A message of the program is complete only then. Its sender may exit next, while the receiver is busy for
/// long, and the first byte that reaches the closed socket makes the kernel drop all that it still holds.
bool TcpConnections::has_left_socket(const Message& message) const {
  const Peer& peer = at(message.peer);
  int unsent = 0;
  return message.end > 0 && ioctl(peer.socket.descriptor(), SIOCOUTQNSD, &unsent) == 0 &&
         static_cast<std::uint64_t>(unsent) <= peer.written - message.end;
}

bool TcpConnections::test(const Handle& message) {
  if (!message->is_complete) message->is_complete = has_left_socket(*message);
  if (!message->is_complete) {
    // Usually this only serves the connection of the message. Sometimes it serves all, because the peer may
    // be waiting for another rank, which waits for this one.
    if (++tests_ % tests_between_advances == 0) {
      advance();
    } else {
      receive_some(message->peer);
      send_some(at(message->peer));
    }
  }
  if (!message->is_complete && is_gone(message->peer)) {
    message->is_complete = has_left_socket(*message);  // the peer may have taken it just now, and left
    if (!message->is_complete) throw_lost(message->peer);
  }
  return message->is_complete;
}

void TcpConnections::cancel(const Handle& message) {
  Peer& peer = at(message->peer);
  // The rest of a message that is on its way must be transferred, but not from or to the caller's buffer.
  const bool is_being_sent = peer.sent > 0 && peer.sending.front() == message;
  if (is_being_sent || peer.arriving == message) {
    if (!message->own) message->detach();
    return;
  }
  peer.expected.remove(message);
  std::erase(peer.sending, message);
  if (peer.is_full && peer.sending.empty()) watch(peer, false);
}

TcpConnections::Handle TcpConnections::take(std::uint64_t key, Kind kind) {
  advance();
  const auto found = std::ranges::find_if(inbox_, [&](const Handle& message) {
    return message->header.key == key && message->header.kind == kind;
  });
  if (found == inbox_.end()) return nullptr;
  Handle message = std::move(*found);
  inbox_.erase(found);
  return message;
}

std::vector<Rank> TcpConnections::ended() const {
  std::vector<Rank> ended;
  for (Rank peer = 0; peer < size(); ++peer) {
    if (at(peer).has_ended && !at(peer).has_left) ended.push_back(peer);
  }
  return ended;
}

void TcpConnections::advance() {
  std::array<epoll_event, 32> ready{};
  const int count = epoll_wait(events_, ready.data(), ready.size(), 0);
  for (int i = 0; i < count; ++i)
    receive_some(static_cast<Rank>(ready[static_cast<std::size_t>(i)].data.u32));
  for (Peer& peer : peers_) {
    if (!peer.sending.empty()) send_some(peer);
  }
}

void TcpConnections::send_some(Peer& peer) {
  while (!peer.sending.empty() && !peer.has_ended) {
    Message& message = *peer.sending.front();
    const std::size_t header_left = sizeof(Header) - std::min(sizeof(Header), peer.sent);
    const std::size_t payload_sent = peer.sent - (sizeof(Header) - header_left);
    std::array<iovec, 2> parts{
        iovec{reinterpret_cast<std::byte*>(&message.header) + sizeof(Header) - header_left, header_left},
        iovec{message.data + payload_sent, message.header.bytes - payload_sent}};
    msghdr request{};
    request.msg_iov = parts.data();
    request.msg_iovlen = parts.size();
    const ssize_t count = sendmsg(peer.socket.descriptor(), &request, MSG_NOSIGNAL | MSG_DONTWAIT);
    if (count < 0 && errno == EINTR) continue;
    const bool is_full = count < 0 && errno == EAGAIN;
    if (is_full != peer.is_full) watch(peer, is_full);
    if (is_full) return;
    if (count < 0) {
      // The process has ended. receive_some() finds that after it has received all that the process had sent.
      peer.sending.clear();
      peer.sent = 0;
      return;
    }
    peer.sent += static_cast<std::size_t>(count);
    peer.written += static_cast<std::uint64_t>(count);
    if (peer.sent < sizeof(Header) + message.header.bytes) continue;
    message.end = peer.written;
    message.is_complete = message.header.kind != Kind::user;  // see has_left_socket()
    peer.sending.pop_front();
    peer.sent = 0;
  }
}

/// Sets the epoll events for which wait() returns. Incoming data is always one of them.
void TcpConnections::watch(Peer& peer, bool is_full) {
  peer.is_full = is_full;
  epoll_event event{.events = EPOLLIN | (is_full ? EPOLLOUT : 0U),
                    .data = {.u32 = static_cast<std::uint32_t>(&peer - peers_.data())}};
  epoll_ctl(events_, EPOLL_CTL_MOD, peer.socket.descriptor(), &event);
}

void TcpConnections::wait(Seconds most) const {
  pollfd watched{.fd = events_, .events = POLLIN, .revents = 0};
  const auto nanoseconds = static_cast<long>(most.count() * 1e9);
  const timespec limit{.tv_sec = nanoseconds / 1'000'000'000, .tv_nsec = nanoseconds % 1'000'000'000};
  ppoll(&watched, 1, &limit, nullptr);
}

/// Closes the connection to a process that has ended.
void TcpConnections::disconnect(Peer& peer) {
  peer.has_ended = true;
  epoll_ctl(events_, EPOLL_CTL_DEL, peer.socket.descriptor(), nullptr);
}

/// Receives until a message is complete, or no more data has arrived. The caller can then post the next
/// receive, so that the payload of the next message need not be stored.
void TcpConnections::receive_some(Rank number) {
  Peer& peer = at(number);
  for (bool has_more = true; has_more && !peer.has_ended;) {
    // A whole header is unread only after process_unread() has thrown. read() needs room in the buffer.
    if (peer.unread.size() >= sizeof(Header) && process_unread(number)) return;
    if (peer.has_ended) return;
    has_more = read(peer);
    if (process_unread(number)) return;
  }
}

/// Reads data that has arrived. Returns false if the socket has no more at the moment.
bool TcpConnections::read(Peer& peer) {
  const std::size_t missing = peer.arriving ? peer.arriving->header.bytes - peer.received : 0;
  // A long payload is received without a copy. At this point, all data before it was processed.
  const bool is_direct = missing >= buffer_bytes;
  std::span<std::byte> to;
  if (is_direct) {
    to = {peer.arriving->data + peer.received, missing};
  } else {
    peer.buffer.resize(buffer_bytes);
    std::ranges::copy(peer.unread, peer.buffer.begin());
    peer.unread = std::span(peer.buffer).first(peer.unread.size());
    to = std::span(peer.buffer).subspan(peer.unread.size());
  }
  const ssize_t count = recv(peer.socket.descriptor(), to.data(), to.size(), MSG_DONTWAIT);
  if (count == 0 || (count < 0 && errno != EAGAIN && errno != EINTR)) disconnect(peer);
  if (count <= 0) return false;
  const auto bytes = static_cast<std::size_t>(count);
  if (is_direct)
    peer.received += bytes;
  else
    peer.unread = std::span(peer.buffer).first(peer.unread.size() + bytes);
  return bytes == to.size();
}

/// Assigns the data that was read to messages. Returns whether one is complete.
bool TcpConnections::process_unread(Rank number) {
  Peer& peer = at(number);
  for (bool ends_message = false;; ends_message = true) {
    if (!peer.arriving) {
      Header header;
      if (peer.unread.size() < sizeof header) return ends_message;
      std::memcpy(&header, peer.unread.data(), sizeof header);
      // A process of this group does not send such messages, so the connection cannot be used any more.
      if (header.bytes > most_bytes) {
        disconnect(peer);
        return false;
      }
      begin_message(number, header);
      peer.unread =
          peer.unread.subspan(sizeof header);  // only now, since there may be no memory for the payload
    }
    const std::size_t missing = peer.arriving->header.bytes - peer.received;
    const auto part = peer.unread.first(std::min(missing, peer.unread.size()));
    std::ranges::copy(part, peer.arriving->data + peer.received);
    peer.unread = peer.unread.subspan(part.size());
    peer.received += part.size();
    if (part.size() < missing) return ends_message;
    end_message(number);
  }
}

/// Finds the memory for the payload of a message whose header has arrived.
void TcpConnections::begin_message(Rank number, const Header& header) {
  Peer& peer = at(number);
  const bool is_payload = header.kind == Kind::payload || header.kind == Kind::opening;
  const auto found = std::ranges::find_if(peer.expected, has_key(header.key));
  if (is_payload && found != peer.expected.end() && fits((*found)->header, header)) {
    peer.arriving = *found;
    peer.expected.erase(found);
    return;
  }
  const auto memory = allocate_payload(header.bytes);
  peer.arriving = std::make_shared<Message>(
      Message{.peer = number, .header = header, .data = memory.get(), .own = memory});
  if (is_payload) peer.early.push_back(peer.arriving);
}

void TcpConnections::end_message(Rank number) {
  Peer& peer = at(number);
  const Handle message = std::exchange(peer.arriving, nullptr);
  const Header& header = message->header;
  peer.received = 0;
  message->is_complete = true;
  if (header.kind == Kind::farewell) peer.has_left = true;
  if (header.kind == Kind::control || header.kind == Kind::user) inbox_.push_back(message);
  if (peer.early.empty() || peer.early.back() != message) return;
  // A receive may have been posted while the message was arriving.
  const auto found = std::ranges::find_if(peer.expected, has_key(header.key));
  if (found == peer.expected.end()) return;
  deliver(*message, **found);
  peer.expected.erase(found);
  peer.early.pop_back();
}

}  // namespace tutti::transport
