// The part of TcpConnections that moves a connection to shared memory.
#include <algorithm>
#include <array>
#include <bit>
#include <cstring>
#include <mutex>

#include "transport/tcp/tcp_connections.hpp"

namespace tutti::transport {
namespace {

/// Memory budget for a process's outgoing rings, divided among the ranks of its machine.
constexpr std::size_t all_rings_bytes = 4 << 20;

}  // namespace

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

}  // namespace tutti::transport
