#include "collectives/messages.hpp"

#include <algorithm>
#include <memory>

namespace tutti::collectives {

PeerMessages::PeerMessages(FailureDetector& detector, std::uint32_t sequence, std::uint8_t channel,
                           std::size_t longest, bool on_device)
    : detector_(detector),
      transport_(detector.transport()),
      tag_{.sequence = sequence, .segment = 0, .channel = channel},
      signature_(detector.calls().at(sequence)),
      longest_(std::max<std::size_t>(longest, 1)),
      on_device_(on_device) {}

PeerMessages::~PeerMessages() {
  bool free = true;
  for (const Open& message : open_) {
    if (!transport_.cancel(message.request)) free = false;
  }
  if (free) return;
  for (auto& memory : memory_) transport_.keep_alive(std::move(memory));
}

namespace {

/// Calls post(opens, part) for each part of a message. `opens` is true for the first one, which carries the
/// signature. If `apart` is true, that one has no bytes.
template <class Byte, class Post>
void each_part(std::span<Byte> bytes, std::size_t longest, bool apart, const Post& post) {
  if (apart || bytes.empty()) post(true, bytes.first(0));
  for (std::size_t at = 0; at < bytes.size(); at += longest)
    post(at == 0 && !apart, bytes.subspan(at, std::min(longest, bytes.size() - at)));
}

}  // namespace

void PeerMessages::send(Rank peer, std::span<const std::byte> bytes) {
  each_part(bytes, longest_, on_device_, [&](bool opens, std::span<const std::byte> part) {
    open_.push_back(
        {peer, transport_.send(peer, tag_, opens ? &signature_ : nullptr, part.data(), part.size())});
  });
}

void PeerMessages::receive(Rank peer, std::span<std::byte> bytes) {
  each_part(bytes, longest_, on_device_, [&](bool opens, std::span<std::byte> part) {
    open_.push_back(
        {peer, transport_.receive(peer, tag_, opens ? &signature_ : nullptr, part.data(), part.size())});
  });
}

bool PeerMessages::advance() {
  // All messages are tested every time, because a rendezvous message starts to move only when it is tested.
  // If test() throws, the message stays in the list, and the destructor cancels it.
  const std::size_t before = open_.size();
  for (std::size_t i = 0; i < open_.size();) {
    if (transport_.test(open_[i].request))
      open_.erase(open_.begin() + static_cast<std::ptrdiff_t>(i));
    else
      ++i;
  }
  return open_.size() < before;
}

}  // namespace tutti::collectives
