#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "transport/transport.hpp"

namespace tutti {

/// Selects when a loopback send completes: at once, since the bytes are copied, or only when the
/// receive is tested.
/// Real networks use the first protocol for short messages and the second one for long ones. A correct
/// schedule works with both.
enum class Protocol : std::uint8_t { eager, rendezvous };

/// Connects the in-process ranks, which all share one hub.
class LoopbackHub;

/// The endpoints of in-process ranks. Each may have its own thread, or one thread may use them in turn.
struct Loopback {
  std::shared_ptr<LoopbackHub> hub;
  std::vector<std::unique_ptr<transport::Transport>> endpoints;
};

/// Is told of every message, also of those in splits, with the ranks of the first group. Any thread may call
/// it.
using SendObserver = std::function<void(Rank from, Rank to, std::size_t bytes)>;

Loopback make_loopback(Rank ranks, Protocol protocol, const SendObserver& on_send = {});

/// Reports rank `rank` of the hub as lost. Messages that it has sent can still be received.
/// Waiting for it or sending to it throws PeerLostError with this reason, also in all splits of the hub.
void abort_loopback(LoopbackHub& hub, Rank rank, const std::string& reason);

}  // namespace tutti
