// Tests messages of more than 2^31 bytes and elements, whose counts do not fit into an int.
#include <algorithm>
#include <cstdint>
#include <cstring>
#include <vector>

#include "bootstrap/job.hpp"
#include "support/catch.hpp"
#include "tutti/session.hpp"

using namespace tutti;

namespace {

constexpr std::size_t large = (std::size_t{1} << 31U) + 3;

/// Returns the bytes that a large buffer repeats. Their number is prime, so that every part of a message
/// begins at another place of the pattern, and a misplaced part is found.
std::vector<std::uint8_t> pattern(Rank add) {
  std::vector<std::uint8_t> bytes(1'048'573);
  for (std::size_t i = 0; i < bytes.size(); ++i)
    bytes[i] = static_cast<std::uint8_t>((i * 2654435761U >> 24U & 0x7fU) + static_cast<unsigned>(add));
  return bytes;
}

/// Calls visit(position, count) for each repetition of the pattern; the last one may be incomplete.
template <class Visit>
void each_repetition(std::size_t period, const Visit& visit) {
  for (std::size_t at = 0; at < large; at += period) visit(at, std::min(period, large - at));
}

void fill(std::vector<std::uint8_t>& data, const std::vector<std::uint8_t>& bytes) {
  each_repetition(bytes.size(), [&](std::size_t at, std::size_t count) {
    std::memcpy(data.data() + at, bytes.data(), count);
  });
}

bool equals(const std::vector<std::uint8_t>& data, const std::vector<std::uint8_t>& bytes) {
  bool equal = true;
  each_repetition(bytes.size(), [&](std::size_t at, std::size_t count) {
    equal = equal && std::memcmp(data.data() + at, bytes.data(), count) == 0;
  });
  return equal;
}

}  // namespace

TEST_CASE("a message of more than 2^31 bytes is split and arrives complete") {
  const auto environment = bootstrap::start_mpi({});
  const auto world = environment->make_world_transport();
  std::vector<std::uint8_t> data(large);
  if (world->rank() > 1) return;
  if (world->rank() == 0) fill(data, pattern(0));
  const auto ticket = world->rank() == 0 ? world->send(1, {}, nullptr, data.data(), large)
                                         : world->receive(0, {}, nullptr, data.data(), large);
  while (!world->test(ticket)) {
  }
  CHECK(equals(data, pattern(0)));
}

TEST_CASE("allreduce and broadcast support more than 2^31 elements") {
  Session session;
  Communicator& world = session.world();
  std::vector<std::uint8_t> data(large);
  fill(data, pattern(world.rank()));
  world.allreduce(data, Op::max);
  CHECK(equals(data, pattern(world.size() - 1)));
  if (world.rank() == 1) data[large - 1] = 200;
  world.broadcast(data, 1);
  CHECK(data[large - 1] == 200);
}
