#include "collectives/tree_exchange.hpp"

namespace tutti::collectives {

TreeExchange::TreeExchange(BackendContext& communicator, std::uint32_t sequence)
    : communicator_(communicator),
      sequence_(sequence),
      sends_(communicator.detector(), sequence, transport::channel_limit - 1,
             communicator.runtime().options.message_bytes) {}

void TreeExchange::add_edge(Rank peer, std::span<const std::byte> sent, std::span<std::byte> received) {
  edges_.push_back({peer, sent, received});
}

/// On a short link, one connection is fastest for such short messages, since the answers carry the
/// acknowledgements.
bool TreeExchange::travels_whole(std::size_t bytes) const {
  return communicator_.transport().flows().is_total && bytes <= communicator_.runtime().options.message_bytes;
}

void TreeExchange::start() {
  has_started_ = true;
  if (memory_) sends_.keep_alive(memory_);
  for (const Edge& edge : edges_) {
    PeerMessages& messages = receives_
                                 .emplace_back(edge.peer, communicator_.detector(), sequence_,
                                               communicator_.runtime().options.message_bytes)
                                 .messages;
    if (memory_) messages.keep_alive(memory_);
    travels_whole(edge.received.size()) ? messages.receive_whole(edge.peer, edge.received)
                                        : messages.receive(edge.peer, edge.received);
  }
  send_what_is_due();
}

bool TreeExchange::send_what_is_due() {
  if (receives_.size() > 1) return false;
  bool has_sent = false;
  for (Edge& edge : edges_) {
    if (edge.has_sent || (!receives_.empty() && receives_.front().peer != edge.peer)) continue;
    travels_whole(edge.sent.size()) ? sends_.send_whole(edge.peer, edge.sent)
                                    : sends_.send(edge.peer, edge.sent);
    has_sent = edge.has_sent = true;
  }
  return has_sent;
}

bool TreeExchange::advance() {
  bool progressed = !has_started_;
  if (!has_started_) start();
  for (Receive& receive : receives_) progressed = receive.messages.advance() || progressed;
  receives_.remove_if([](const Receive& receive) { return receive.messages.complete(); });
  progressed = send_what_is_due() || progressed;
  return sends_.advance() || progressed;
}

std::string TreeExchange::waiting_for() const {
  const PeerMessages& awaited = receives_.empty() ? sends_ : receives_.front().messages;
  return "waits for " + awaited.awaited_peer() + ", and until all ranks have made this call";
}

}  // namespace tutti::collectives
