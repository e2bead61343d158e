#include "transport/traced_transport.hpp"

#include <algorithm>
#include <unordered_map>
#include <utility>

#include "base/random.hpp"
#include "transport/decorator.hpp"

namespace tutti::transport {
namespace {

using base::Trace;

/// Nothing is added to a message. Messages between two ranks with equal tags match in order, so both ends
/// count them, and arrive at the same ID.
class TracedTransport final : public Decorator {
 public:
  TracedTransport(std::unique_ptr<Transport> below, std::shared_ptr<const TracedGroup> group)
      : Decorator(std::move(below)), group_(std::move(group)) {}

  std::string_view name() const override { return below_->name(); }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    return traced_send(peer, stream_of(tag), bytes,
                       [&] { return below_->send(peer, tag, opening, data, bytes); });
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    const RequestId id = below_->receive(peer, tag, opening, data, bytes);
    receives_[id] = {peer, bytes, next_id(peer, stream_of(tag), false), Trace::now()};
    return id;
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    return traced_send(peer, user_stream, data.size(), [&] { return below_->send_message(peer, tag, data); });
  }

  void keep_rest(RequestId id) noexcept override { below_->keep_rest(id); }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    std::optional<UserMessage> message = below_->take_message(awaited);
    if (message && message->bytes_after == 0)
      record_arrival(
          {message->peer, message->whole_bytes(), next_id(message->peer, user_stream, false), Trace::now()});
    return message;
  }

  void note_message_beside(Rank peer, std::size_t bytes, bool is_send) override {
    const Seconds now = Trace::now();
    record({peer, bytes, next_id(peer, user_stream + 1, is_send), now}, now, is_send);
  }

  bool test(RequestId id) override {
    if (!below_->test(id)) return false;
    if (const auto receive = receives_.extract(id)) record_arrival(receive.mapped());
    return true;
  }

  bool cancel(RequestId id) noexcept override {
    receives_.erase(id);
    return below_->cancel(id);
  }

  std::uint64_t best_message_bytes() const override { return below_->best_message_bytes(); }

  Flows flows() const override { return below_->flows(); }

  Traffic traffic() const override { return below_->traffic(); }

  std::uint64_t bytes_sent_to(Rank peer) const override { return below_->bytes_sent_to(peer); }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    return below_->split(color, key, timeout);
  }

  MpiCollectives* mpi_collectives() override { return below_->mpi_collectives(); }

 private:
  struct Message {
    Rank peer;
    std::size_t bytes;
    std::uint64_t id;
    Seconds posted;
  };

  /// A stream has the messages that match in order. All user messages share one, whatever their tags,
  /// and those in shared memory the next.
  static constexpr std::uint32_t user_stream = sequence_window * segment_window * channel_limit;

  static std::uint32_t stream_of(Tag tag) {
    return (tag.sequence % sequence_window * segment_window + tag.segment % segment_window) * channel_limit +
           tag.channel;
  }

  std::uint64_t next_id(Rank peer, std::uint32_t stream, bool is_send) {
    const auto pair = [](auto high, auto low) {
      return static_cast<std::uint64_t>(high) << 32U | static_cast<std::uint64_t>(low);
    };
    const std::uint64_t count = (is_send ? sent_ : received_)[pair(peer, stream)]++;
    const std::uint64_t ends = is_send ? pair(rank(), peer) : pair(peer, rank());
    return trace_id(base::mix(base::mix(base::mix(group_->id + stream) + ends) + count));
  }

  template <class Post>
  RequestId traced_send(Rank peer, std::uint32_t stream, std::size_t bytes, const Post& post) {
    const Seconds begin = Trace::now();
    const RequestId id = post();
    record({peer, bytes, next_id(peer, stream, true), begin}, Trace::now(), true);
    return id;
  }

  /// Many receives are posted at once. Each span begins when the message before it from that rank has
  /// arrived, so it shows the time of its own bytes.
  void record_arrival(Message message) {
    const Seconds now = Trace::now();
    message.posted = std::max(message.posted, std::exchange(last_arrival_[message.peer], now));
    record(message, now, false);
  }

  void record(const Message& message, Seconds end, bool is_send) {
    group_->trace.add_message({.id = message.id,
                               .bytes = message.bytes,
                               .begin = message.posted,
                               .end = end,
                               .peer = group_->processes[static_cast<std::size_t>(message.peer)],
                               .is_send = is_send ? 1 : 0});
  }

  std::shared_ptr<const TracedGroup> group_;
  std::unordered_map<std::uint64_t, std::uint64_t> sent_;  ///< messages so far, by peer and stream
  std::unordered_map<std::uint64_t, std::uint64_t> received_;
  std::unordered_map<RequestId, Message> receives_;  ///< those that are not complete
  std::unordered_map<Rank, Seconds> last_arrival_;
};

}  // namespace

std::unique_ptr<Transport> make_traced_transport(std::unique_ptr<Transport> below,
                                                 std::shared_ptr<const TracedGroup> group) {
  return std::make_unique<TracedTransport>(std::move(below), std::move(group));
}

}  // namespace tutti::transport
