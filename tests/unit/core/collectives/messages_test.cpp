#include "collectives/messages.hpp"

#include <vector>

#include "support/catch.hpp"
#include "unit/core/collectives/endpoints.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

std::vector<std::byte> pattern_of(std::size_t size) {
  std::vector<std::byte> bytes(size);
  for (std::size_t i = 0; i < size; ++i) bytes[i] = static_cast<std::byte>(7 * i + 1);
  return bytes;
}

}  // namespace

TEST_CASE("messages arrive in parts of limited size, also empty ones") {
  for (const Protocol protocol : {Protocol::eager, Protocol::rendezvous}) {
    for (const bool on_device : {false, true}) {
      for (const auto& [size, parts] : {std::pair{0, 1}, {1, 1}, {4, 1}, {5, 2}, {11, 3}}) {
        Endpoints ranks(2, protocol);
        const std::uint32_t number = ranks.add(0, {.name = "x"});
        REQUIRE(ranks.add(1, {.name = "x"}) == number);
        PeerMessages sender(ranks.detector(0), number, 0, 4, on_device);
        PeerMessages receiver(ranks.detector(1), number, 0, 4, on_device);
        const std::vector<std::byte> sent = pattern_of(static_cast<std::size_t>(size));
        std::vector<std::byte> received(sent.size());
        receiver.receive(0, received);
        CHECK_FALSE(receiver.advance());
        CHECK_FALSE(receiver.complete());
        sender.send(1, sent);
        while (!sender.complete() || !receiver.complete()) {
          const bool sends = sender.advance();
          const bool receives = receiver.advance();
          REQUIRE((sends || receives));
        }
        CHECK(received == sent);
        // The signature of a message from device memory is a message of its own.
        CHECK(ranks.transport(0).traffic().messages ==
              static_cast<std::uint64_t>(parts + (on_device && size > 0 ? 1 : 0)));
      }
    }
  }
}

TEST_CASE("messages of several peers and channels are not mixed up") {
  Endpoints ranks(3);
  for (const Rank rank : {0, 1, 2}) ranks.add(rank, {});
  std::vector<std::unique_ptr<PeerMessages>> all;
  std::vector<std::vector<std::byte>> received(4, std::vector<std::byte>(1));
  for (const std::uint8_t channel : {std::uint8_t{1}, std::uint8_t{0}}) {
    for (const Rank from : {2, 1}) {
      const auto value = static_cast<std::byte>(10 * channel + from);
      all.push_back(std::make_unique<PeerMessages>(ranks.detector(from), 0, channel, 100));
      all.back()->send(0, std::span(&value, 1));  // the loopback transport copies it at once
    }
  }
  std::size_t next = 0;
  for (const std::uint8_t channel : {std::uint8_t{0}, std::uint8_t{1}}) {
    all.push_back(std::make_unique<PeerMessages>(ranks.detector(0), 0, channel, 100));
    for (const Rank from : {1, 2}) all.back()->receive(from, received[next++]);
    CHECK(all.back()->advance());
    CHECK(all.back()->complete());
  }
  for (const auto& [index, value] : {std::pair{0, 1}, {1, 2}, {2, 11}, {3, 12}})
    CHECK(received[static_cast<std::size_t>(index)][0] == static_cast<std::byte>(value));
}

TEST_CASE("a message for another call is an error and changes nothing") {
  Endpoints ranks(2);
  ranks.add(0, {.name = "weights"});
  ranks.add(1, {.name = "biases"});
  const std::vector<std::byte> sent = pattern_of(8);
  std::vector<std::byte> received(8);
  PeerMessages sender(ranks.detector(0), 0, 0, 100);
  PeerMessages receiver(ranks.detector(1), 0, 0, 100);
  sender.send(1, sent);
  receiver.receive(0, received);
  CHECK_THROWS_AS(receiver.advance(), transport::WrongOperationError);
  CHECK(received == std::vector<std::byte>(8));
  CHECK_FALSE(receiver.complete());
}
