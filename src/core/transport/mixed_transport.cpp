#include "transport/mixed_transport.hpp"

#include <algorithm>
#include <utility>

#include "transport/setup_collectives.hpp"

namespace tutti::transport {
namespace {

/// Implements make_mixed_transport(). In each RequestId, the lowest bit is 1 if `between_` has the message.
/// The other bits are the RequestId there.
class MixedTransport final : public Transport {
 public:
  MixedTransport(std::unique_ptr<Transport> within, std::unique_ptr<Transport> between, Rank node,
                 Seconds timeout)
      : within_(std::move(within)),
        between_(std::move(between)),
        node_(node),
        nodes_(SetupCollectives(*between_, {}, timeout).allgather(node)),
        has_neighbors_(std::ranges::count(nodes_, node) > 1) {}

  ~MixedTransport() override {
    for (auto& memory : take_kept_alive()) within_->keep_alive(std::move(memory));
  }

  std::string_view name() const override { return between_->name(); }

  Rank rank() const override { return within_->rank(); }

  Rank size() const override { return within_->size(); }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    return is_remote(peer) ? between_->send(peer, tag, opening, data, bytes) << 1U | 1U
                           : within_->send(peer, tag, opening, data, bytes) << 1U;
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    return is_remote(peer) ? between_->receive(peer, tag, opening, data, bytes) << 1U | 1U
                           : within_->receive(peer, tag, opening, data, bytes) << 1U;
  }

  std::uint64_t best_message_bytes() const override { return between_->best_message_bytes(); }

  Flows flows() const override { return between_->flows(); }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    if (is_remote(peer)) return between_->send_message(peer, tag, data) << 1U | 1U;
    has_sent_within_ = true;
    return within_->send_message(peer, tag, data) << 1U;
  }

  void keep_rest(RequestId id) noexcept override { owner(id).keep_rest(id >> 1U); }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    const bool looks_within = has_neighbors_ && !(awaited && is_remote(*awaited));
    std::optional<UserMessage> message = looks_within ? within_->take_message(awaited) : std::nullopt;
    return message ? message : between_->take_message(awaited);
  }

  bool is_message_arriving(Rank from) const override { return within_->is_message_arriving(from); }

  std::uint64_t arriving_bytes() const override { return between_->arriving_bytes(); }

  bool test(RequestId id) override { return owner(id).test(id >> 1U); }

  bool cancel(RequestId id) noexcept override { return owner(id).cancel(id >> 1U); }

  Traffic traffic() const override {
    const Traffic within = within_->traffic();
    const Traffic between = between_->traffic();
    return {within.messages + between.messages, within.bytes + between.bytes};
  }

  std::uint64_t bytes_sent_to(Rank peer) const override {
    return within_->bytes_sent_to(peer) + between_->bytes_sent_to(peer);
  }

  // The connections between nodes send these messages, so that the reason of a failure arrives before the end
  // of the connection.
  void send_control(const ControlMessage& message) noexcept override {
    // The end must not overtake point-to-point messages, whose receivers would stop waiting for them.
    if (message.kind == ControlMessage::Kind::closed && has_sent_within_) {
      between_->send_control(for_other_nodes(message));
      return within_->send_control(message);
    }
    between_->send_control(message);
    if (message.is_failure()) within_->send_control(message);  // it must not use its communicator any more
  }

  std::optional<ControlMessage> receive_control() override {
    using enum ControlMessage::Kind;
    while (auto message = between_->receive_control()) {
      if (message->kind != closed || is_remote(message->from) || !is_for_other_nodes(*message))
        return message;
    }
    while (auto message = within_->receive_control()) {
      if (message->kind != closed || !is_remote(message->from)) return message;
    }
    return std::nullopt;
  }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    auto within = within_->split(color, key, timeout);
    return std::make_unique<MixedTransport>(std::move(within), between_->split(color, key, timeout), node_,
                                            timeout);
  }

  MpiCollectives* mpi_collectives() override { return within_->mpi_collectives(); }

  std::vector<Rank> lost_ranks() override { return within_->lost_ranks(); }

  std::string describe_loss(Rank peer) const override { return within_->describe_loss(peer); }

  bool has_left(Rank peer) override { return between_->has_left(peer); }

  std::string describe(Rank peer) const override { return within_->describe(peer); }

  void show_ranks_as(std::vector<Rank> numbers) override {
    within_->show_ranks_as(numbers);
    between_->show_ranks_as(numbers);
    Transport::show_ranks_as(std::move(numbers));
  }

 private:
  /// A `closed` has no signature, so that can say that the ranks of the sender's node get another copy.
  static ControlMessage for_other_nodes(ControlMessage closed) {
    closed.signature.words.front() = 1;
    return closed;
  }

  static bool is_for_other_nodes(const ControlMessage& closed) { return closed.signature.words.front() != 0; }

  bool is_remote(Rank peer) const { return nodes_[static_cast<std::size_t>(peer)] != node_; }

  Transport& owner(RequestId id) const { return (id & 1U) != 0 ? *between_ : *within_; }

  std::unique_ptr<Transport> within_;
  std::unique_ptr<Transport> between_;
  Rank node_;
  bool has_sent_within_ = false;  ///< whether `within_` has carried a point-to-point message of this rank
  std::vector<Rank> nodes_;       ///< the node of each rank
  bool has_neighbors_;            ///< whether other ranks are on this node
};

}  // namespace

std::unique_ptr<Transport> make_mixed_transport(std::unique_ptr<Transport> within,
                                                std::unique_ptr<Transport> between, Rank node) {
  return std::make_unique<MixedTransport>(std::move(within), std::move(between), node, Seconds(0));
}

}  // namespace tutti::transport
