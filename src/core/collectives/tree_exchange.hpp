#pragma once

#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "collectives/backend_context.hpp"
#include "collectives/messages.hpp"

namespace tutti::collectives {

/// Sends one message each way over every edge of a CallTree, which shows that all ranks have made the same
/// call. The messages may also carry data.
///
/// Each message has the signature of the call, and a rank sends over an edge once it has heard from all its
/// other edges. A message thus vouches for all ranks on the sender's side. Two ranks send at the same time.
/// A rank that finds a difference stops, and FailureDetector tells the ranks that wait for it.
class TreeExchange {
 public:
  /// `sequence` is the number of the call. The messages use the last channel.
  TreeExchange(BackendContext& communicator, std::uint32_t sequence);

  /// Adds an edge before the first advance(). `sent` may include what the other edges receive.
  void add_edge(Rank peer, std::span<const std::byte> sent = {}, std::span<std::byte> received = {});

  /// Passes the owner of the edges' buffers; see PeerMessages::keep_alive().
  void keep_alive(std::shared_ptr<const void> memory) { memory_ = std::move(memory); }

  /// Returns whether there was progress.
  bool advance();

  /// Whether all ranks have made the same call, and all data has arrived.
  bool has_heard_all() const { return has_started_ && receives_.empty(); }

  bool complete() const { return has_heard_all() && sends_.complete(); }

  std::string waiting_for() const;

 private:
  struct Edge {
    Rank peer = 0;
    std::span<const std::byte> sent;
    std::span<std::byte> received;
    bool has_sent = false;
  };

  struct Receive {
    Receive(Rank from, FailureDetector& detector, std::uint32_t sequence, std::size_t longest)
        : peer(from), messages(detector, sequence, transport::channel_limit - 1, longest) {}

    Rank peer;
    PeerMessages messages;
  };

  bool travels_whole(std::size_t bytes) const;
  void start();
  bool send_what_is_due();

  BackendContext& communicator_;
  std::uint32_t sequence_;
  std::shared_ptr<const void> memory_;
  std::vector<Edge> edges_;
  std::list<Receive> receives_;  ///< those that are open
  PeerMessages sends_;
  bool has_started_ = false;
};

}  // namespace tutti::collectives
