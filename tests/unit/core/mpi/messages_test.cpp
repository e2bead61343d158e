#include "tutti/communicator.hpp"

#include <limits>
#include <optional>
#include <vector>

#include "support/catch.hpp"
#include "support/variable.hpp"
#include "tutti/session.hpp"
#include "unit/core/session/exchanges.hpp"

using namespace tutti;

TEST_CASE("messages and blocks reach their ranks over MPI, in all communicators") {
  Session session;
  Communicator& world = session.world();
  CHECK(wrong_exchange(world) == "");
  Communicator part = world.split(world.rank() % 2, -world.rank());
  CHECK(wrong_exchange(part) == "");
  world.barrier();
}

TEST_CASE("long messages reach their ranks through MPI alone") {
  const Variable no_shared_memory("TUTTI_SHM", "off");
  Session session;
  Communicator& world = session.world();
  CHECK(wrong_exchange(world) == "");
  CHECK(wrong_parts(world) == "");
  CHECK(wrong_chain(world) == "");
  world.barrier();
}

TEST_CASE("a long message that has begun to arrive over MPI continues while its receiver is in a barrier") {
  const Variable no_shared_memory("TUTTI_SHM", "off");
  Session session;
  Communicator& world = session.world();
  if (world.size() == 1) return;
  const std::vector<int> sent(8'000'000, 7);
  std::vector<int> received(sent.size());
  std::optional<Work> sending;
  if (world.rank() == 0) sending = world.send_async(sent, 1, 2);
  world.barrier();
  // These receives for another tag see the beginning of the message, and end long before its last part.
  for (int attempt = 0; attempt < 3 && world.rank() == 1; ++attempt)
    CHECK_THROWS_AS(world.receive(received, 0, 1, {.timeout = 1e-6}), TimeoutError);
  if (sending) sending->wait();
  world.barrier();
  if (world.rank() != 1) return;
  world.receive(received, 0, 2);
  CHECK((received == sent));
}

TEST_CASE("a message may have a tag that MPI does not have") {
  Session session;
  Communicator& world = session.world();
  if (world.size() == 1 || world.rank() > 1) return;
  constexpr std::uint32_t tag = std::numeric_limits<std::uint32_t>::max();
  const Rank other = 1 - world.rank();
  std::byte value{static_cast<std::uint8_t>(world.rank())};
  world.send(value, other, tag);
  world.receive(value, other, tag);
  CHECK(static_cast<Rank>(value) == other);
}
