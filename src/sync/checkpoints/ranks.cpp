#include "checkpoints/ranks.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <variant>

#include "collectives/communicator/broadcast_state.hpp"

namespace tutti::checkpoints {

RankStates::RankStates(Communicator& world, const State& own, base::StreamedArrays common)
    : RankStates(world, std::move(common)) {
  State outline;
  std::uint64_t streamed_bytes = 0;
  for (const auto& [name, value] : own.entries()) {
    const auto* const array = std::get_if<State::Array>(&value);
    if (array == nullptr || array->type != DType::f32 || array->shape.size() != 1) {
      outline.set("kept/" + name, value);
      continue;
    }
    outline.set_integer("streamed/" + name, array->count());
    own_arrays_.push_back(*array);
    streamed_bytes += array->bytes().size();
  }
  std::string encoded = outline.encode();
  using Sizes = std::array<std::uint64_t, 2>;
  const std::vector<Sizes> sizes =
      world.allgather_value(Sizes{encoded.size(), streamed_bytes}, {.name = "sizes of states"});
  encoded.resize(std::ranges::max(sizes)[0]);
  std::string all(world.rank() == 0 ? encoded.size() * sizes.size() : 0, ' ');
  world.gather(encoded, all, 0, {.name = "outlines of states"});
  for (std::size_t rank = 0; rank < sizes.size(); ++rank) {
    bytes_.push_back(sizes[rank][1]);
    if (world.rank() == 0)
      outlines_.push_back(State::decode(all.substr(rank * encoded.size(), sizes[rank][0]),
                                        fmt::format("the state of rank {}", rank)));
  }
}

base::StreamedArrays RankStates::add_to(State& checkpoint) {
  if (!outlines_.empty()) checkpoint.set_integer("replicas", outlines_.size());
  base::StreamedArrays all{.sizes = common_.sizes, .read = [this](const base::ByteWriter& write) {
                             announce(true);
                             send(write);
                           }};
  for (Rank rank = 0; const State& outline : outlines_) {
    const std::string prefix = State::prefix_of(rank++);
    checkpoint.add(prefix, outline.part("kept/"));
    const State streamed = outline.part("streamed/");
    for (const auto& [name, count] : streamed.entries())
      all.sizes.emplace_back(prefix + name, streamed.integer(name));
  }
  return all;
}

void RankStates::finish() {
  if (world_.rank() == 0) {
    announce(false);
    return;
  }
  while (announce(false)) send([](std::span<const std::byte>) {});
}

/// Broadcasts whether rank 0 is about to write the checkpoint (again).
bool RankStates::announce(bool writes) {
  std::int32_t answer = writes ? 1 : 0;
  world_.broadcast(answer, 0, {.name = "checkpoint"});
  return answer != 0;
}

void RankStates::send(const base::ByteWriter& write) {
  common_.read(write);
  const auto read_own = [this](const base::ByteWriter& to) {
    for (const State::Array& array : own_arrays_) to(array.bytes());
  };
  for (Rank rank = 0; std::cmp_less(rank, bytes_.size()); ++rank)
    collectives::broadcast_bytes(world_, rank, bytes_[static_cast<std::size_t>(rank)], read_own, write);
}

State receive_state(Communicator& world, const State& found, Rank source) {
  State own;
  for (Rank rank = 0; rank < world.size(); ++rank) {
    State state =
        collectives::broadcast_state(world, found.part(State::prefix_of(rank)), source, rank == world.rank());
    if (rank == world.rank()) own = std::move(state);
  }
  return own;
}

}  // namespace tutti::checkpoints
