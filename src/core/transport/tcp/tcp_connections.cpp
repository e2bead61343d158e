// The part of TcpConnections that opens and closes connections, and tells of failures.
#include "transport/tcp/tcp_connections.hpp"

#include <fmt/ranges.h>
#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <utility>

#include "base/error.hpp"

namespace tutti::transport {
namespace {

/// The flows to each peer on a long link.
constexpr std::uint8_t long_link_flows = 16;

/// Announcements for communicators that no longer exist are never used, so only the newest are kept.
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
  allocate_ = std::move(allocate);
}

/// Processes of one machine need only one connection, and the user can set the number.
std::uint8_t TcpConnections::usable_number(Rank peer, std::uint8_t number) const {
  if (const std::uint32_t given = connector_.options().connections)
    return static_cast<std::uint8_t>(number % given);
  return number == 0 || connector_.is_local(peer) ? 0 : number;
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
  if (serves_if_neglected_) serve_messages(poller);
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

TcpConnections::Message TcpConnections::control_message(Rank peer, Header header, std::string_view text) {
  header.bytes = text.size();
  const auto memory = allocate_payload(text.size());
  std::ranges::copy(std::as_bytes(std::span(text)), memory.get());
  return {.peer = peer, .header = header, .data = memory.get(), .own = memory};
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

}  // namespace tutti::transport
