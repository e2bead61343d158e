#include "transport/tcp/tcp_connections.hpp"

#include <fmt/ranges.h>
#include <poll.h>
#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <thread>
#include <utility>

#include "base/error.hpp"

namespace tutti::transport {
namespace {

/// Limit for the size of a message. Longer ones are sent in parts.
constexpr std::uint64_t max_frame_bytes = std::uint64_t{1} << 40U;

/// Size of the buffer of each connection. Longer payloads are received without it.
constexpr std::size_t buffer_bytes = 16 << 10;

/// Every eighth call of test() receives from all processes. The other calls only receive from the peer of the
/// tested message.
constexpr std::uint32_t tests_between_advances = 8;

/// The flows to each peer on a long link.
constexpr std::uint8_t long_link_flows = 16;

/// How long a receiver waits for the sender to connect before it tries itself. The sender may have left, or
/// may be unable to reach a receiver behind NAT.
constexpr Seconds receiver_connect_delay{0.2};

/// Memory budget for a process's outgoing rings, divided among the ranks of its machine.
constexpr std::size_t all_rings_bytes = 4 << 20;

/// How long a sender waits for room in a pipe before it copies the rest of its message.
constexpr Seconds pipe_spin_timeout{50e-6};

/// See Peer::gone_deadline.
constexpr Seconds linger_timeout{2};

/// Control messages and announcements for communicators that no longer exist are never used, so only the
/// newest ones are kept.
constexpr std::size_t max_control_messages = 10'000;
constexpr std::size_t max_announcements = 1000;

/// What is relayed through the ProcessWatch or sent as a `failure`, followed by the text of a control
/// message.
struct Relayed {
  Rank from = 0;
  /// The first process of the communicator of a control message. For other kinds, the process that is asked
  /// to open the connection with the number `header.sequence` to `from`.
  Rank subject = 0;
  TcpConnections::Header header = {};

  std::string encode(std::string_view text) const {
    return std::string(reinterpret_cast<const char*>(this), sizeof *this).append(text);
  }
};

bool header_matches(const TcpConnections::Header& expected, const TcpConnections::Header& found) {
  return found.bytes == expected.bytes && found.kind == expected.kind &&
         found.signature == expected.signature;
}

/// Whether a message belongs to a call of the program.
bool carries_data(const TcpConnections::Header& header) {
  using Kind = TcpConnections::Kind;
  return header.kind == Kind::payload || header.kind == Kind::opening || header.kind == Kind::user;
}

auto has_key(std::uint64_t key) {
  return [key](const TcpConnections::Handle& message) { return message->header.key == key; };
}

/// Returns a control message that owns its text.
TcpConnections::Message control_message(Rank peer, TcpConnections::Header header, std::string_view text) {
  header.bytes = text.size();
  const auto memory = allocate_payload(text.size());
  std::ranges::copy(std::as_bytes(std::span(text)), memory.get());
  return {.peer = peer, .header = header, .data = memory.get(), .own = memory};
}

}  // namespace

TcpConnections::TcpConnections(std::shared_ptr<ProcessWatch> watch)
    : watch_(std::move(watch)),
      connector_(watch_->connector()),
      peers_(static_cast<std::size_t>(size())),
      flows_(Flows{static_cast<std::uint8_t>(std::max(1U, connector_.options().connections))}),
      events_(epoll_create1(EPOLL_CLOEXEC)) {
  if (!events_) base::fail<SystemError>("cannot watch connections: {}", base::errno_text(errno));
  const std::scoped_lock lock(connector_.mutex());
  connector_.set_client(net::Purpose::messages, this);
  watch_->on_relayed([this](std::string_view bytes) { return receive_relayed(bytes); });
}

TcpConnections::~TcpConnections() {
  std::unique_lock lock(connector_.mutex());
  connector_.set_client(net::Purpose::messages, nullptr);
  watch_->on_relayed({});
  for (Connection* const connection : connected_) {
    const auto connections = std::ranges::count_if(at(connection->peer).connections,
                                                   [](const auto& each) { return each && each->stream; });
    const Header goodbye{.kind = Kind::goodbye, .sequence = static_cast<std::uint32_t>(connections)};
    connection->sending.push_back(
        std::make_shared<Message>(Message{.peer = connection->peer, .header = goodbye}));
    send_some(*connection);
  }
  try {
    await_acknowledgements(lock);
  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the peer reports the missing message
  }
}

/// Lingers until the peers have acknowledged all sent data. If a packet arrives after close(), the kernel
/// replies with RST and discards the send buffer, so the sockets stay open and are drained until then.
///
/// Control and goodbye messages time out after two seconds. The data of completed calls are awaited while
/// they make progress, and through any partition shorter than the host timeout, unless this rank has reported
/// a failure.
void TcpConnections::await_acknowledgements(std::unique_lock<std::recursive_mutex>& lock) {
  const base::SteadyClock clock;
  const Seconds began = clock.now();
  // Retransmissions come at doubling intervals, so they resume after twice the length of a partition.
  const Seconds data_timeout = 2 * connector_.options().host_timeout + linger_timeout;
  Seconds last_progress = began;
  for (std::uint64_t owed_before = 0;;) {
    bool has_output = false;
    std::uint64_t owed = 0;
    for (const Connection* const connection : connected_) {
      if (connection->has_ended || is_gone(connection->peer)) continue;
      const std::size_t queued = connection->stream->socket().unacknowledged_bytes().value_or(0);
      const std::uint64_t acknowledged = connection->stream->written() - queued;
      has_output = has_output || !connection->sending.empty() || queued > 0;
      owed += connection->data_end - std::min(connection->data_end, acknowledged);
    }
    const Seconds now = clock.now();
    if (std::exchange(owed_before, owed) != owed) last_progress = now;
    const bool owes_data = owed > 0 && !has_failed_ && now - last_progress < data_timeout;
    const bool has_timed_out = !owes_data && now - last_progress > linger_timeout;
    if (!has_output || has_timed_out) return;
    advance();
    lock.unlock();
    // An acknowledgement wakes nobody, and usually arrives within microseconds.
    wait(std::clamp((now - began) / 8, Seconds(1e-5), Seconds(0.01)));
    lock.lock();
  }
}

void TcpConnections::choose_flows(Seconds latency, Rank ranks_of_node) {
  if (connector_.options().connections != 0) return;
  const auto own_part = static_cast<std::uint8_t>((short_link_flows + ranks_of_node - 1) / ranks_of_node);
  flows_ = 2 * latency >= net::long_link_round_trip ? Flows{long_link_flows} : Flows{own_part, true};
}

void TcpConnections::set_allocator(Allocator allocate) {
  const std::scoped_lock lock(connector_.mutex());
  allocate_early_ = std::move(allocate);
}

/// Processes of one machine need only one connection, and the user can set the number.
std::uint8_t TcpConnections::usable_number(Rank peer, std::uint8_t number) const {
  if (const std::uint32_t given = connector_.options().connections)
    return static_cast<std::uint8_t>(number % given);
  return number == 0 || connector_.is_local(peer) ? 0 : number;
}

bool TcpConnections::is_on_this_machine(Rank peer) const {
  return connector_.contact(peer).machine == connector_.contact(rank()).machine;
}

void TcpConnections::use_shared_memory(std::uint64_t limit) {
  std::size_t neighbors = 0;
  for (Rank peer = 0; peer < size(); ++peer) neighbors += is_on_this_machine(peer) ? 1U : 0U;
  const std::scoped_lock lock(connector_.mutex());
  ring_bytes_ =
      std::clamp(std::bit_floor(all_rings_bytes / neighbors), Pipe::min_ring_bytes, Pipe::max_ring_bytes);
  shared_limit_ = limit;
}

void TcpConnections::offer_pipe(Connection& connection) {
  const bool may_offer = ring_bytes_ > 0 && rank() <= connection.peer;
  if (!may_offer || connection.has_offered) return;
  connection.has_offered = true;
  if (is_on_this_machine(connection.peer)) connection.pipe = Pipe::create(ring_bytes_, shared_limit_);
  if (!connection.pipe) return;
  const std::string_view offer(reinterpret_cast<const char*>(&connection.pipe->offer()), sizeof(Pipe::Offer));
  connection.sending.push_back(
      std::make_shared<Message>(control_message(connection.peer, {.kind = Kind::offer}, offer)));
}

/// Step 2 of the move to a pipe. If the offer is invalid or cannot be opened, the connection stays on TCP.
void TcpConnections::handle_offer(Connection& connection, const Message& message) {
  Pipe::Offer offer;
  const bool may_offer = connection.peer < rank() && !connection.pipe && is_on_this_machine(connection.peer);
  if (!may_offer || message.header.bytes != sizeof offer) return;
  std::memcpy(&offer, message.data, sizeof offer);
  connection.pipe = Pipe::open(offer);
  if (connection.pipe) send_moved(connection);
}

/// The peer writes to the pipe from now on. The rank that made the offer follows suit (step 3).
void TcpConnections::handle_moved(Connection& connection) {
  if (!connection.pipe || connection.reads_pipe) return;
  connection.reads_pipe = true;
  connection.unread = {};  // only wake-ups follow
  connection.pipe->withdraw_offer();
  if (rank() < connection.peer) send_moved(connection);
}

void TcpConnections::send_moved(Connection& connection) {
  connection.sending.push_back(
      std::make_shared<Message>(Message{.peer = connection.peer, .header = {.kind = Kind::moved}}));
  send_some(connection);
}

/// Returns the number of bytes read. If the pipe is empty, first drains the wakeup bytes from the socket,
/// which also detects EOF. The pipe is read afterwards, since the peer may have written to it just before
/// exiting.
std::size_t TcpConnections::read_pipe(Connection& connection, std::span<std::byte> bytes) {
  if (!connection.pipe->has_input()) {
    std::array<std::byte, 64> wake_ups{};
    connection.stream->read(wake_ups);
  }
  const std::size_t count = connection.pipe->read(bytes);
  if (count > 0) wake_peer(connection);  // it may wait for room
  return count;
}

void TcpConnections::wake_peer(Connection& connection) {
  if (connection.writes_pipe && connection.pipe->must_wake()) connection.stream->send("!");
}

TcpConnections::Connection& TcpConnections::connection_to(Rank peer, std::uint8_t number) {
  auto& connections = at(peer).connections;
  if (connections.size() <= number) connections.resize(number + 1U);
  if (!connections[number])
    connections[number] = std::make_unique<Connection>(Connection{.peer = peer, .number = number});
  return *connections[number];
}

void TcpConnections::request_connection(Connection& connection, Seconds delay) {
  const bool is_requested = connection.connect_delay && *connection.connect_delay <= delay;
  if (connection.stream || is_requested || is_gone(connection.peer)) return;
  connection.connect_delay = delay;
  connector_.connect(net::Purpose::messages, connection.peer, connection.number, delay);
}

bool TcpConnections::accepts(Rank peer, std::uint8_t number) const {
  return number < base::NetworkOptions::max_connections &&
         !peers_[static_cast<std::size_t>(peer)].is_connected(number);
}

void TcpConnections::connected(Rank peer, std::uint8_t number, std::unique_ptr<net::Stream> stream,
                               bool is_outgoing) {
  Connection& connection = connection_to(peer, number);
  connected_.reserve(connected_.size() + 1);
  epoll_event event{.events = EPOLLIN, .data = {.ptr = &connection}};
  if (epoll_ctl(events_.number(), EPOLL_CTL_ADD, stream->socket().descriptor(), &event) != 0) {
    at(peer).problem = fmt::format("this process cannot watch the connection: {}", base::errno_text(errno));
    return;
  }
  // The ProcessWatch finds silent hosts. These packets only keep NAT and firewalls from forgetting the
  // connection.
  if (!connector_.is_local(peer)) stream->socket().keep_alive(Seconds(60), watch_->interval());
  connection.is_behind_nat =
      !is_outgoing && std::ranges::count(connector_.contact(peer).hosts, stream->socket().remote().host) == 0;
  connection.stream = std::move(stream);
  connection.is_confirmed = is_outgoing;
  connected_.push_back(&connection);
  at(peer).problem.clear();
  for (Announcement& owed : announcements_) {
    if (number != 0 || !owed.is_owed[static_cast<std::size_t>(peer)]) continue;
    owed.is_owed[static_cast<std::size_t>(peer)] = false;
    connection.sending.push_back(std::make_shared<Message>(control_message(peer, owed.header, owed.text)));
  }
  send_some(connection);
}

// The peer may be behind NAT, so ask it through the tree to connect to this rank instead.
void TcpConnections::is_failing(Rank peer, std::uint8_t number, net::Dial::Failure /*failure*/) {
  if (!connector_.is_local(peer))
    watch_->relay(Relayed{.from = rank(), .subject = peer, .header = {.sequence = number}}.encode({}));
}

void TcpConnections::unreachable(Rank peer, std::uint8_t number, net::Dial::Failure failure,
                                 const std::string& problem) {
  if (failure == net::Dial::Failure::silent) return watch_->host_is_silent(peer);
  // A peer that has said goodbye on one connection refuses further ones.
  if (at(peer).goodbyes == 0) at(peer).problem = problem;
  connection_to(peer, number).connect_delay.reset();
}

void TcpConnections::serve(net::Poller& poller) {
  const bool is_due = poller.now() >= next_check_;
  if (is_due) next_check_ = poller.now() + watch_->interval();
  for (const Connection* const connection : connected_) {
    if (connection->has_ended || connector_.is_local(connection->peer)) continue;
    poller.wake_at(next_check_);
    if (!is_due) return;
    watch_->check(connection->peer, *connection->stream, connection->is_behind_nat);
  }
}

bool TcpConnections::receive_relayed(std::string_view bytes) {
  Relayed relayed;
  if (bytes.size() < sizeof relayed) return false;
  std::memcpy(&relayed, bytes.data(), sizeof relayed);
  if (relayed.from < 0 || relayed.from >= size() || relayed.from == rank()) return false;
  if (relayed.header.kind != Kind::control) {
    if (relayed.subject != rank()) return true;
    if (relayed.header.sequence < base::NetworkOptions::max_connections)
      request_connection(connection_to(relayed.from, static_cast<std::uint8_t>(relayed.header.sequence)),
                         Seconds(0));
    return false;
  }
  // Often all ranks of a communicator report its failure, and one report is enough.
  if (!relayed_failures_.emplace(relayed.header.key, relayed.subject).second) return false;
  add_to_inbox(
      std::make_shared<Message>(control_message(relayed.from, relayed.header, bytes.substr(sizeof relayed))));
  return true;
}

void TcpConnections::send_control(Rank peer, const Header& header, const std::string& text) {
  const Message message = control_message(peer, header, text);
  send(peer, message.header, message.data, 0, message.own);
}

void TcpConnections::announce(const std::vector<Rank>& processes, const Header& header,
                              const std::string& text) {
  const std::scoped_lock lock(connector_.mutex());
  std::vector<bool> is_owed;
  for (const Rank peer : processes) {
    if (peer == rank()) continue;
    if (at(peer).is_connected(0)) {
      send_control(peer, header, text);
    } else {
      is_owed.resize(peers_.size());
      is_owed[static_cast<std::size_t>(peer)] = true;
    }
  }
  if (is_owed.empty()) return;
  announcements_.push_back({std::move(is_owed), header, text});
  if (announcements_.size() > max_announcements) announcements_.pop_front();
}

void TcpConnections::announce_failure(const std::vector<Rank>& processes, Rank reporter, const Header& header,
                                      const std::string& text) {
  const std::scoped_lock lock(connector_.mutex());
  has_failed_ = has_failed_ || reporter == rank();
  if (processes.empty()) return;
  const std::string bytes =
      Relayed{.from = reporter, .subject = processes.front(), .header = header}.encode(text);
  // The end of this process becomes known through its connections and through the ProcessWatch. The failure
  // takes both paths, so that it arrives first, unless it is queued behind a payload and the tree is slow
  // too.
  announce(processes, {.kind = Kind::failure}, bytes);
  if (relayed_failures_.emplace(header.key, processes.front()).second) watch_->relay(bytes);
}

/// Whether nothing more will arrive from a process, and nothing can be sent to it.
bool TcpConnections::is_gone(Rank number) {
  Peer& peer = at(number);
  if (peer.has_closed_all_connections()) return true;
  if (!peer.problem.empty()) return true;
  const std::optional<Loss> loss = watch_->has_losses() ? watch_->loss_of(number) : std::nullopt;
  if (loss) {
    // The report that a process has ended can overtake its last messages.
    const bool may_receive = std::ranges::any_of(
        peer.connections, [](const auto& connection) { return connection && connection->is_open(); });
    if (loss->kind != Loss::Kind::ended || !may_receive) return true;
    if (!peer.gone_deadline) peer.gone_deadline = base::SteadyClock().now() + linger_timeout;
  }
  return peer.gone_deadline && base::SteadyClock().now() >= *peer.gone_deadline;
}

/// Receives all that has arrived from a process.
void TcpConnections::drain(Rank peer) {
  for (const auto& connection : at(peer).connections) {
    if (!connection || !connection->stream) continue;
    while (!connection->has_ended && (connection->has_input() || connection->stream->socket().is_readable()))
      receive_some(*connection);
  }
}

std::vector<Rank> TcpConnections::lost() {
  std::vector<Rank> ranks;
  if (!watch_->has_losses()) return ranks;
  const std::scoped_lock lock(connector_.mutex());
  for (const Loss& loss : watch_->losses()) {
    if (loss.kind == Loss::Kind::ended) drain(loss.rank);
    // ProcessWatch's probes cannot tell a clean exit from a crash, but a goodbye can.
    if (is_gone(loss.rank) && at(loss.rank).goodbyes == 0) ranks.push_back(loss.rank);
  }
  return ranks;
}

bool TcpConnections::has_left(Rank peer) {
  const std::scoped_lock lock(connector_.mutex());
  request_connection(connection_to(peer, 0), receiver_connect_delay);
  drain(peer);
  return is_gone(peer) && (at(peer).goodbyes > 0 || !watch_->loss_of(peer));
}

/// Throws PeerLostError for a process that is gone. It may have given up because another one was lost, so the
/// error names the first losses too, in their order.
void TcpConnections::throw_lost(Rank gone) {
  constexpr std::size_t max_named = 8;
  // A closed connection is read to its end, where there may be a goodbye.
  for (const Connection* const connection : connected_) {
    if (!connection->has_ended && connection->stream->socket().has_hung_up()) drain(connection->peer);
  }
  const auto describe = [this](Rank peer) {
    const std::string name = fmt::format("rank {} ({})", peer, location(peer));
    if (at(peer).goodbyes == 0 && watch_->loss_of(peer)) return watch_->describe_loss(peer, name);
    if (at(peer).goodbyes > 0 || at(peer).problem.empty()) return name + " has left the group";
    return fmt::format(
        "cannot connect to {}: {}; it has left the group, or a firewall does not admit TUTTI_PORTS", name,
        at(peer).problem);
  };
  std::vector<Rank> named = lost();
  const std::size_t more = named.size() - std::min(named.size(), max_named);
  named.resize(named.size() - more);
  if (std::ranges::count(named, gone) == 0) named.push_back(gone);
  std::vector<std::string> parts(named.size());
  std::ranges::transform(named, parts.begin(), describe);
  base::fail<PeerLostError>("{}{}", fmt::join(parts, "; "),
                            more > 0 ? fmt::format("; {} more ranks are lost", more) : "");
}

void TcpConnections::Message::detach() {
  auto memory = allocate_payload(header.bytes);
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
  if (carries_data(header)) offer_pipe(connection);
  connection.sending.push_back(message);
  request_connection(connection, Seconds(0));
  send_some(connection);
  return message;
}

TcpConnections::Handle TcpConnections::send_copy(Rank peer, const Header& header, const std::byte* data) {
  // Allocated first, because half a message cannot be taken back. Pages that are not written cost nothing.
  auto copy = allocate_payload(header.bytes);
  const std::scoped_lock lock(connector_.mutex());
  Handle message = send(peer, header, data);
  Connection& connection = connection_to(peer, message->connection);
  const auto is_next = [&] { return !connection.sending.empty() && connection.sending.front() == message; };
  // While the receiver empties a pipe, waiting for room is faster than copying.
  const base::SteadyClock clock;
  for (Seconds moved = clock.now();
       connection.writes_pipe && is_next() && clock.now() - moved < pipe_spin_timeout;) {
    const std::size_t before = connection.sent;
    send_some(connection);
    if (connection.sent != before) moved = clock.now();
  }
  const bool is_fully_written = message->end != 0;
  if (!is_fully_written) {
    const std::size_t sent = is_next() ? connection.sent - std::min(connection.sent, sizeof header) : 0;
    std::copy(data + sent, data + header.bytes, copy.get() + sent);
    message->own = std::move(copy);
  }
  message->data = message->own.get();
  return message;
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

TcpConnections::Handle TcpConnections::take(std::uint64_t key, Kind kind) {
  const std::scoped_lock lock(connector_.mutex());
  advance();
  const auto found = std::ranges::find_if(inbox_, [&](const Handle& message) {
    return message->header.key == key && message->header.kind == kind;
  });
  if (found == inbox_.end()) return nullptr;
  Handle message = std::move(*found);
  inbox_.erase(found);
  return message;
}

void TcpConnections::advance() {
  const std::scoped_lock lock(connector_.mutex());
  std::array<epoll_event, 32> ready{};
  const int count = epoll_wait(events_.number(), ready.data(), ready.size(), 0);
  for (int i = 0; i < count; ++i)
    receive_some(*static_cast<Connection*>(ready[static_cast<std::size_t>(i)].data.ptr));
  for (Connection* const connection : connected_) {
    if (connection->has_input()) receive_some(*connection);
    if (!connection->sending.empty()) send_some(*connection);
  }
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
    if (carries_data(message.header)) connection.data_end = message.end;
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

/// Stops using a connection that has ended, and finds out what that means.
void TcpConnections::disconnect(Connection& connection) {
  connection.has_ended = true;
  epoll_ctl(events_.number(), EPOLL_CTL_DEL, connection.stream->socket().descriptor(), nullptr);
  Peer& peer = at(connection.peer);
  if (peer.goodbyes == 0 && connection.is_confirmed)
    watch_->connection_lost(connection.peer, connection.stream->end());
  // The ProcessWatch takes that time itself to explain a reset.
  if (!peer.gone_deadline) peer.gone_deadline = base::SteadyClock().now() + 2 * linger_timeout;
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
    if (!connection.arriving) {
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
  Peer& peer = at(connection.peer);
  const bool is_payload = header.kind == Kind::payload || header.kind == Kind::opening;
  const auto found = std::ranges::find_if(peer.expected, has_key(header.key));
  if (is_payload && found != peer.expected.end() && header_matches((*found)->header, header)) {
    connection.arriving = *found;
    connection.arriving->connection = connection.number;
    peer.expected.erase(found);
    return;
  }
  const auto memory = is_payload ? allocate_early_(header.bytes) : allocate_payload(header.bytes);
  connection.arriving = std::make_shared<Message>(Message{.peer = connection.peer,
                                                          .connection = connection.number,
                                                          .header = header,
                                                          .data = memory.get(),
                                                          .own = memory});
  if (is_payload) peer.unexpected.push_back(connection.arriving);
}

void TcpConnections::end_message(Connection& connection) {
  Peer& peer = at(connection.peer);
  const Handle message = std::exchange(connection.arriving, nullptr);
  const Header& header = message->header;
  connection.received = 0;
  message->is_complete = true;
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
  if (carries_data(header) && !connection.has_offered) {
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
  const auto is_control = [](const Handle& each) { return each->header.kind == Kind::control; };
  const bool may_overflow = is_control(message) && inbox_.size() >= max_control_messages;
  if (may_overflow && std::cmp_greater_equal(std::ranges::count_if(inbox_, is_control), max_control_messages))
    inbox_.erase(std::ranges::find_if(inbox_, is_control));
  inbox_.push_back(std::move(message));
}

}  // namespace tutti::transport
