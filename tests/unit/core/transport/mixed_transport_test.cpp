#include "transport/mixed_transport.hpp"

#include <array>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/loopback.hpp"
#include "transport/decorator.hpp"

using namespace tutti;
using namespace tutti::transport;

namespace {

/// Creates a mixed transport for each of three ranks. Ranks 0 and 2 are on one node, and rank 1 on another.
std::vector<std::unique_ptr<Transport>> three_ranks(const Loopback& within, const Loopback& between) {
  std::vector<std::unique_ptr<Transport>> ranks(3);
  std::vector<std::jthread> threads;
  for (std::size_t rank = 0; rank < 3; ++rank) {
    threads.emplace_back([&, rank] {
      ranks[rank] = make_mixed_transport(within.endpoints[rank]->split(0, 0),
                                         between.endpoints[rank]->split(0, 0), rank % 2 == 0 ? 0 : 1);
    });
  }
  threads.clear();  // waits for them
  return ranks;
}

/// Adds its name to a list whenever it sends a control message.
class Witness final : public Decorator {
 public:
  Witness(std::string name, std::vector<std::string>& senders)
      : Decorator(make_loopback(1, Protocol::eager).endpoints[0]->split(0, 0)),
        name_(std::move(name)),
        senders_(senders) {}

  void send_control(const ControlMessage& /*message*/) noexcept override { senders_.push_back(name_); }

  std::string_view name() const override { return name_; }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    return below_->send(peer, tag, opening, data, bytes);
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    return below_->receive(peer, tag, opening, data, bytes);
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    return below_->send_message(peer, tag, data);
  }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    return below_->take_message(awaited);
  }

  bool test(RequestId id) override { return below_->test(id); }

  bool cancel(RequestId id) noexcept override { return below_->cancel(id); }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    return below_->split(color, key, timeout);
  }

 private:
  std::string name_;
  std::vector<std::string>& senders_;
};

}  // namespace

TEST_CASE("messages between nodes use one transport, and those within a node the other") {
  const Loopback within = make_loopback(3, Protocol::eager);
  const Loopback between = make_loopback(3, Protocol::eager);
  const auto ranks = three_ranks(within, between);
  const std::array<int, 2> sent{5, 6};
  std::array<int, 2> received{};
  const Tag tag{.sequence = 3};
  // Equal requests of both transports must not be confused.
  const RequestId near = ranks[2]->receive(0, tag, nullptr, received.data(), 4);
  const RequestId far = ranks[1]->receive(0, tag, nullptr, &received[1], 4);
  const RequestId to_near = ranks[0]->send(2, tag, nullptr, sent.data(), 4);
  CHECK(ranks[0]->test(to_near));
  CHECK_FALSE(ranks[1]->test(far));
  CHECK(ranks[2]->test(near));
  const RequestId to_far = ranks[0]->send(1, tag, nullptr, &sent[1], 4);
  CHECK(ranks[0]->test(to_far));
  CHECK(ranks[1]->test(far));
  CHECK(received == sent);
  CHECK(ranks[0]->traffic().messages >= 2);
}

TEST_CASE("a point-to-point message may come from any node") {
  const auto ranks = three_ranks(make_loopback(3, Protocol::eager), make_loopback(3, Protocol::eager));
  for (const Rank sender : {1, 2}) {
    Transport& from = *ranks[static_cast<std::size_t>(sender)];
    const std::byte sent{7};
    CHECK(from.test(from.send_message(0, 4, {&sent, 1})));
    const auto received = ranks[0]->take_message({});
    REQUIRE(received);
    CHECK(received->peer == sender);
    CHECK(received->tag == 4);
    CHECK(received->data[0] == std::byte{7});
  }
}

TEST_CASE("the end of a communicator takes the same way as the point-to-point messages before it") {
  const auto ranks = three_ranks(make_loopback(3, Protocol::eager), make_loopback(3, Protocol::eager));
  using enum ControlMessage::Kind;
  const Rank receiver = GENERATE(1, 2);
  CHECK(ranks[0]->test(ranks[0]->send_message(receiver, 0, {})));
  ranks[0]->send_control({.kind = closed});
  // An inquiry takes the way between nodes, which a receiver looks at first.
  ranks[0]->send_control({.kind = inquiry});
  for (const Rank rank : {1, 2}) {
    std::vector<ControlMessage::Kind> kinds;
    while (const auto message = ranks[static_cast<std::size_t>(rank)]->receive_control())
      kinds.push_back(message->kind);
    CHECK(kinds ==
          (rank == 2 && receiver == 2 ? std::vector{inquiry, closed} : std::vector{closed, inquiry}));
  }
}

// A rank may exit as soon as it hears of a failure. Only the transport between nodes forwards the report
// before that, so the others would blame this exit if the report came by the other transport first.
TEST_CASE("a failure is sent between nodes first, and then within them") {
  using Kind = ControlMessage::Kind;
  const Kind kind = GENERATE(Kind::mismatch, Kind::peer_lost, Kind::timeout);
  const bool has_sent_message = GENERATE(false, true);
  std::vector<std::string> senders;
  const auto mixed = make_mixed_transport(std::make_unique<Witness>("within", senders),
                                          std::make_unique<Witness>("between", senders), 0);
  if (has_sent_message) CHECK(mixed->test(mixed->send_message(0, 0, {})));
  mixed->send_control({.kind = kind, .text = "the reason"});
  CHECK(senders == std::vector<std::string>{"between", "within"});
}
