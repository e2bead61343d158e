#include "collectives/messages.hpp"

#include <algorithm>
#include <memory>
#include <type_traits>

namespace tutti::collectives {
namespace {

/// The payload that fits into one TCP packet, and into the ten with which a connection starts after a pause.
constexpr std::size_t packet_bytes = 1 << 10;
constexpr std::size_t initial_window_bytes = 12 << 10;

}  // namespace

PeerMessages::PeerMessages(FailureDetector& detector, std::uint32_t sequence, std::uint8_t channel,
                           std::size_t longest, bool on_device)
    : transport_(detector.transport()),
      tag_{.sequence = sequence, .segment = 0, .channel = channel},
      signature_(detector.calls().at(sequence)),
      longest_(std::max<std::size_t>(longest, 1)),
      on_device_(on_device) {}

PeerMessages::~PeerMessages() {
  bool all_cancelled = true;
  for (const Open& message : open_) {
    if (!transport_.cancel(message.request)) all_cancelled = false;
  }
  if (all_cancelled) return;
  for (auto& memory : memory_) transport_.keep_alive(std::move(memory));
}

/// Calls post(tag, signature, part) for each part of a message. The parts take turns among the connections of
/// the transport, and the first one in each connection carries the signature. For a device, that one has no
/// bytes.
template <class Byte, class Post>
void PeerMessages::post_parts(Rank peer, std::span<Byte> bytes, const Post& post) {
  constexpr bool is_receive = !std::is_const_v<Byte>;
  const std::size_t before = open_.size();
  const transport::Flows flows = on_device_ ? transport::Flows{} : transport_.flows();
  const bool is_short = bytes.size() <= longest_ / 4;
  // Many peers make enough flows by themselves, and each connection costs a descriptor.
  auto rotation = transport::Flows{flows.count, flows.is_total || is_short}.rotation(
      static_cast<std::uint32_t>(transport_.size() - 1));
  // On a long link, parts that fit into the initial window arrive without a slow start. Long messages keep
  // their connections busy anyway, and are slower in such parts.
  const std::size_t part_bytes =
      !flows.is_total && rotation.connections > 1 && is_short ? initial_window_bytes : longest_;
  // A single packet is not worth opening another connection. On a short link, neither are a few: a
  // connection that carries data both ways needs no packets of its own for acknowledgements.
  if (bytes.size() > (flows.is_total ? initial_window_bytes : packet_bytes))
    rotation.continue_after_earlier_calls(tag_.sequence, (bytes.size() - 1) / part_bytes + 1);
  if (on_device_ || bytes.empty())
    open_.push_back({peer, post(tag_, &signature_, bytes.first(0)), is_receive});
  for (std::size_t at = 0, part = 0; at < bytes.size(); at += part_bytes, ++part) {
    const std::uint8_t connection = rotation.connection_of(part);
    const transport::Tag tag{tag_.sequence, connection, tag_.channel, connection};
    const bool opens = part < rotation.connections && !on_device_;
    open_.push_back(
        {peer,
         post(tag, opens ? &signature_ : nullptr, bytes.subspan(at, std::min(part_bytes, bytes.size() - at))),
         is_receive});
  }
  (is_receive ? receives_ : sends_) += open_.size() - before;
}

void PeerMessages::send(Rank peer, std::span<const std::byte> bytes) {
  post_parts(peer, bytes,
             [&](transport::Tag tag, const transport::Signature* opening, std::span<const std::byte> part) {
               return transport_.send(peer, tag, opening, part.data(), part.size());
             });
}

void PeerMessages::receive(Rank peer, std::span<std::byte> bytes) {
  post_parts(peer, bytes,
             [&](transport::Tag tag, const transport::Signature* opening, std::span<std::byte> part) {
               return transport_.receive(peer, tag, opening, part.data(), part.size());
             });
}

void PeerMessages::send_whole(Rank peer, std::span<const std::byte> bytes) {
  open_.push_back({peer, transport_.send(peer, tag_, &signature_, bytes.data(), bytes.size()), false});
  ++sends_;
}

void PeerMessages::receive_whole(Rank peer, std::span<std::byte> bytes) {
  open_.push_back({peer, transport_.receive(peer, tag_, &signature_, bytes.data(), bytes.size()), true});
  ++receives_;
}

double PeerMessages::fraction_done() const {
  if (complete()) return 1;
  const auto open = std::ranges::count(open_, receives_ > 0, &Open::is_receive);
  return 1 - static_cast<double>(open) / static_cast<double>(receives_ > 0 ? receives_ : sends_);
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
