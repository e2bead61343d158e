#include "tutti/communicator.hpp"

#include <limits>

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
