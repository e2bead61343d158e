#include "transport/tcp/tcp_transport.hpp"

#include <algorithm>
#include <numeric>
#include <utility>

#include "base/error.hpp"
#include "base/slots.hpp"
#include "transport/setup_collectives.hpp"

namespace tutti::transport {
namespace {

/// Number of unsuccessful tests in a row after which MPI is polled. Short waits end earlier.
constexpr std::uint32_t tests_between_polls = 64;

/// Messages between some processes of a group. All communicators of the group share its connections. Each has
/// a number of its own, which is part of the key of its messages.
class TcpTransport final : public Transport {
 public:
  /// `processes` are in the order of their ranks here.
  TcpTransport(std::shared_ptr<TcpConnections> connections, std::uint64_t number, std::vector<Rank> processes,
               std::function<void()> poll_mpi)
      : connections_(std::move(connections)),
        poll_mpi_(std::move(poll_mpi)),
        number_(number),
        processes_(std::move(processes)),
        rank_(rank_of(connections_->rank())) {}

  std::string_view name() const override { return "tcp"; }

  Rank rank() const override { return rank_; }

  Rank size() const override { return static_cast<Rank>(processes_.size()); }

  std::uint64_t best_message_bytes() const override { return tcp_message_bytes; }

  Flows flows() const override { return connections_->flows(); }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    const auto message =
        connections_->send(process(peer), header_of(tag, opening, bytes), data, tag.connection);
    count_sent(peer, bytes);
    return messages_.add(message);
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    return messages_.add(
        connections_->receive(process(peer), header_of(tag, opening, bytes), data, tag.connection));
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    count_sent(peer, data.size());
    const TcpConnections::Header header{.key = number_ << tag_bits,
                                        .bytes = data.size(),
                                        .kind = TcpConnections::Kind::user,
                                        .sequence = tag};
    return messages_.add(connections_->send_borrowed(process(peer), header, data.data()));
  }

  void keep_rest(RequestId id) noexcept override { connections_->keep_rest(messages_[id]); }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    if (awaited) awaited = process(*awaited);
    TcpConnections::Handle found;
    do {
      found = connections_->take_part(number_ << tag_bits, awaited);
      if (!found) return std::nullopt;
    } while (rank_of(found->peer) == size());  // its sender has no rank here
    return UserMessage{rank_of(found->peer), found->header.sequence, found->header.bytes,
                       found->own,           found->bytes_before,    found->bytes_after};
  }

  std::uint64_t arriving_bytes() const override {
    return connections_->arriving_bytes(number_ << tag_bits, (number_ + 1) << tag_bits);
  }

  bool test(RequestId id) override {
    const TcpConnections::Handle message = messages_[id];
    if (!connections_->test(message)) {
      if (poll_mpi_ && ++idle_tests_ % tests_between_polls == 0) poll_mpi_();
      return false;
    }
    idle_tests_ = 0;
    if (!message->other) {
      messages_.remove(id);
      return true;
    }
    const Rank peer = rank_of(message->peer);
    if (message->other->signature != message->header.signature)
      throw WrongOperationError(peer, message->other->signature,
                                fmt::format("{} called another operation", describe(peer)));
    throw WrongSizeError(
        peer, message->other->bytes,
        fmt::format("{} sent {} bytes where rank {} expected {}: call the same operations with the same "
                    "counts on every "
                    "rank",
                    describe(peer), message->other->bytes, shown_rank(rank_), message->header.bytes));
  }

  bool cancel(RequestId id) noexcept override {
    connections_->cancel(messages_[id]);
    messages_.remove(id);
    return true;
  }

  void send_control(const ControlMessage& message) noexcept override {
    const TcpConnections::Header header{.key = number_ << tag_bits,
                                        .kind = TcpConnections::Kind::control,
                                        .control = message.kind,
                                        .cause = message.cause,
                                        .sequence = message.sequence,
                                        .signature = message.signature};
    try {
      if (message.to)
        connections_->send_control(process(*message.to), header, message.text);
      else if (message.is_failure())
        announce_failure(process(rank_), header, message.text);
      else
        connections_->announce(processes_, header, message.text);
    } catch (const std::exception&) {
      // Without memory for the message, the other process notices the end of this one instead.
    }
  }

  std::optional<ControlMessage> receive_control() override {
    // A failure is relayed to all processes, also to those whose communicator with this number has others.
    TcpConnections::Handle found;
    do {
      found = connections_->take_control(number_ << tag_bits);
      if (!found) return std::nullopt;
    } while (rank_of(found->peer) == size());
    ControlMessage message{.kind = found->header.control,
                           .from = rank_of(found->peer),
                           .sequence = found->header.sequence,
                           .signature = found->header.signature,
                           .text = {reinterpret_cast<const char*>(found->data), found->header.bytes},
                           .cause = found->header.cause};
    // This process may exit as soon as it knows of the failure. Its peers would take that exit for the cause,
    // unless they get the report from this process too, since the reporter may not have reached them yet.
    if (message.is_failure()) {
      try {
        announce_failure(found->peer, found->header, message.text);
      } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the reporter also tells all ranks
      }
    }
    return message;
  }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    struct Choice {
      int color = 0;
      int key = 0;
      std::uint64_t next_number = 0;
    };

    const Choice local{color, key, connections_->next_number()};
    // No operation uses this channel.
    const Tag tag{.sequence = splits_++, .channel = channel_limit};
    const std::vector<Choice> all = SetupCollectives(*this, tag, timeout).allgather(local);
    // Communicators with another color have other processes, so they may have the same number.
    const std::uint64_t number = std::ranges::max(all, {}, &Choice::next_number).next_number;
    connections_->use_number(number);
    std::vector<Rank> same(processes_.size());
    std::iota(same.begin(), same.end(), 0);
    const auto choice = [&all](Rank peer) { return all[static_cast<std::size_t>(peer)]; };
    std::erase_if(same, [&](Rank peer) { return choice(peer).color != color; });
    std::ranges::stable_sort(same, {}, [&](Rank peer) { return choice(peer).key; });
    std::ranges::transform(same, same.begin(), [this](Rank peer) { return process(peer); });
    return std::make_unique<TcpTransport>(connections_, number, std::move(same), poll_mpi_);
  }

  std::vector<Rank> lost_ranks() override {
    std::vector<Rank> lost = connections_->lost();
    std::ranges::transform(lost, lost.begin(), [this](Rank process) { return rank_of(process); });
    std::erase(lost, size());  // processes outside this communicator
    return lost;
  }

  std::string describe_loss(Rank peer) const override {
    return connections_->watch().describe_loss(process(peer), describe(peer));
  }

  bool has_left(Rank peer) override { return connections_->has_left(process(peer)); }

  std::string describe(Rank peer) const override {
    return fmt::format("rank {} ({})", shown_rank(peer), connections_->location(process(peer)));
  }

 private:
  /// The low bits of a key are the tag; the others identify the communicator.
  static constexpr unsigned tag_bits = 40;

  Rank process(Rank peer) const { return processes_[static_cast<std::size_t>(peer)]; }

  /// Returns size() for a process outside this communicator.
  Rank rank_of(Rank process) const {
    return static_cast<Rank>(std::ranges::find(processes_, process) - processes_.begin());
  }

  /// The other processes keep only the first failure of a communicator, so this one tells them only once.
  void announce_failure(Rank reporter, const TcpConnections::Header& header, const std::string& text) {
    const std::vector<Rank> nobody;
    connections_->announce_failure(has_announced_failure_ ? nobody : processes_, reporter, header, text);
    has_announced_failure_ = true;
  }

  TcpConnections::Header header_of(Tag tag, const Signature* opening, std::size_t bytes) const {
    constexpr std::uint64_t sequences = 1 << 20;
    constexpr std::uint64_t segments = 1 << 16;
    const std::uint64_t number =
        (tag.sequence % sequences * segments + tag.segment % segments) * (channel_limit + 1) + tag.channel;
    return {.key = number_ << tag_bits | number,
            .bytes = bytes,
            .kind = opening != nullptr ? TcpConnections::Kind::opening : TcpConnections::Kind::payload,
            .signature = opening != nullptr ? *opening : Signature{}};
  }

  std::shared_ptr<TcpConnections> connections_;
  std::function<void()> poll_mpi_;  ///< may be empty
  std::uint64_t number_;            ///< number of this communicator in the group
  std::vector<Rank> processes_;     ///< the process of each rank
  Rank rank_;
  std::uint32_t splits_ = 0;      ///< number of calls of split()
  std::uint32_t idle_tests_ = 0;  ///< calls of test() since a message was complete
  bool has_announced_failure_ = false;
  base::SlotMap<TcpConnections::Handle> messages_;
};

}  // namespace

std::unique_ptr<Transport> make_tcp_transport(std::shared_ptr<TcpConnections> connections,
                                              std::function<void()> poll_mpi) {
  std::vector<Rank> all(static_cast<std::size_t>(connections->size()));
  std::iota(all.begin(), all.end(), 0);
  const std::uint64_t number = connections->next_number();
  connections->use_number(number);
  return std::make_unique<TcpTransport>(std::move(connections), number, std::move(all), std::move(poll_mpi));
}

}  // namespace tutti::transport
