#include "transport/mixed_transport.hpp"

#include <array>
#include <thread>
#include <vector>

#include "support/catch.hpp"
#include "support/loopback.hpp"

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
    const UserMessage sent{.peer = 0, .tag = 4, .bytes = 1, .data = allocate_payload(1)};
    sent.data[0] = std::byte{7};
    CHECK(from.test(from.send_message(sent)));
    const auto received = ranks[0]->take_message();
    REQUIRE(received);
    CHECK(received->peer == sender);
    CHECK(received->tag == 4);
    CHECK(received->data[0] == std::byte{7});
  }
}

TEST_CASE("the end of a communicator takes the same way as the point-to-point messages before it") {
  const auto ranks = three_ranks(make_loopback(3, Protocol::eager), make_loopback(3, Protocol::eager));
  CHECK(ranks[0]->test(ranks[0]->send_message({.peer = 1})));
  ranks[0]->send_control({.kind = ControlMessage::Kind::closed});
  // An inquiry takes the other way, which the receiver looks at first.
  ranks[0]->send_control({.kind = ControlMessage::Kind::inquiry});
  CHECK(ranks[1]->receive_control().value().kind == ControlMessage::Kind::inquiry);
  CHECK(ranks[1]->receive_control().value().kind == ControlMessage::Kind::closed);
}
