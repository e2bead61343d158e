#include "collectives/communicator/broadcast_state.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/huge_pages.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::collectives {
namespace {

constexpr std::size_t broadcast_chunk_bytes = 4 << 20;
constexpr std::uint64_t max_state_bytes = std::uint64_t{1} << 40U;

}  // namespace

void broadcast_bytes(Communicator& world, Rank root, std::uint64_t bytes,
                     const std::function<void(const base::ByteWriter&)>& read,
                     const base::ByteWriter& write) {
  std::vector<std::byte> chunk(std::min<std::uint64_t>(bytes, broadcast_chunk_bytes));
  const auto pass = [&](std::size_t count) {
    world.broadcast({chunk.data(), count, DType::u8}, root, {.name = "state: bytes"});
    write(std::span(chunk).first(count));
  };
  monitor_of(world)->expect(bytes, "training state");
  if (world.rank() != root) {
    for (std::uint64_t left = bytes; left > 0; left -= std::min<std::uint64_t>(left, chunk.size()))
      pass(std::min<std::uint64_t>(left, chunk.size()));
    return monitor_of(world)->expect(0);
  }
  std::size_t filled = 0;
  read([&](std::span<const std::byte> from) {
    while (!from.empty()) {
      const std::size_t count = std::min(chunk.size() - filled, from.size());
      std::copy_n(from.begin(), count, chunk.begin() + static_cast<std::ptrdiff_t>(filled));
      from = from.subspan(count);
      filled += count;
      if (filled == chunk.size()) pass(std::exchange(filled, 0));
    }
  });
  if (filled > 0) pass(filled);
  monitor_of(world)->expect(0);
}

State broadcast_state(Communicator& world, const State& state, Rank root, bool is_wanted,
                      const base::StateEncoder::ArrayReader& read) {
  if (world.size() == 1) return is_wanted ? state : State();
  const bool is_root = world.rank() == root;
  const base::StateEncoder encoder(is_root ? state : State());
  std::uint64_t size = encoder.size();
  world.broadcast(size, root, {.name = "state: size"});
  base::require(size <= max_state_bytes, "rank {} announces a state of {} bytes; the limit is {}", root, size,
                max_state_bytes);
  const bool receives = is_wanted && !is_root;
  std::string bytes;
  if (receives) bytes.reserve(size);
  base::prefer_huge_pages(bytes.data(), bytes.capacity());
  std::string start(base::StateEncoder::start_bytes, ' ');
  broadcast_bytes(
      world, root, size, [&](const base::ByteWriter& write) { start = encoder.stream(write, read); },
      [&](std::span<const std::byte> chunk) {
        if (receives) bytes.append(reinterpret_cast<const char*>(chunk.data()), chunk.size());
      });
  world.broadcast(start, root, {.name = "state: checksum"});
  if (receives)
    return State::decode(std::move(bytes.replace(0, start.size(), start)),
                         fmt::format("the state from rank {}", root));
  return is_wanted ? state : State();
}

}  // namespace tutti::collectives
