#include "train/checkpoints/run_state.hpp"

#include <fmt/format.h>
#include <algorithm>
#include <array>
#include <utility>
#include <variant>

#include "base/error.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "train/agreement.hpp"

namespace tutti::train {
namespace {

using collectives::broadcast_bytes;

std::vector<std::pair<std::string, std::span<float>>> arrays_of(Model& model) {
  std::vector<std::pair<std::string, std::span<float>>> arrays{{"parameters", model.parameters}};
  for (const auto& array : model.optimizer->state())
    arrays.emplace_back(name_in_checkpoint(array), array.values);
  return arrays;
}

/// Returns an array of a checkpoint. Throws InvalidArgument if it is missing.
std::span<const float> required_array(const State& found, const std::string& path, const std::string& name,
                                      std::size_t size) {
  base::require(found.contains(name) && found.array<float>(name).size() == size,
                "checkpoint '{}' has no array '{}' of {} values, which this run needs", path, name, size);
  return found.array<float>(name);
}

}  // namespace

std::string name_in_checkpoint(const model::StateArray& array) {
  return fmt::format("optimizer/{}", array.name);
}

State state_of_model(Model& model) {
  State state;
  for (const auto& [name, values] : arrays_of(model)) state.borrow_array(name, values);
  return state;
}

base::StreamedArrays common_optimizer(const StepContext& context, TrainingStepper& stepper) {
  base::StreamedArrays common;
  for (const auto& array : context.replica.model().optimizer->state())
    common.sizes.emplace_back(name_in_checkpoint(array), context.replica.parameter_count());
  common.read = [&context, &stepper](const base::ByteWriter& write) {
    for (const auto& array : context.replica.model().optimizer->state())
      stepper.average_array(context, array.values, write);
  };
  return common;
}

void take_arrays(const State& found, const std::string& path, Model& model) {
  for (const auto& [name, values] : arrays_of(model))
    std::ranges::copy(required_array(found, path, name, values.size()), values.begin());
}

void receive_arrays(Communicator& world, const Resumed& resumed, Model& model,
                    const parallel::Placement* placement) {
  const auto receive = [&](const std::string& name, std::span<float> own) {
    std::span<const float> whole;  // on the source only
    agreed(world, [&] {
      if (world.rank() == resumed.source)
        whole = required_array(resumed.checkpoint, resumed.path, name,
                               placement ? placement->whole_size() : own.size());
    });
    std::uint64_t bytes = whole.size_bytes();
    world.broadcast(bytes, resumed.source, {.name = "size of an array"});
    const base::ByteWriter copy =
        [to = std::as_writable_bytes(own)](std::span<const std::byte> chunk) mutable {
          std::ranges::copy(chunk, to.begin());
          to = to.subspan(chunk.size());
        };
    broadcast_bytes(
        world, resumed.source, bytes, [&](const base::ByteWriter& write) { write(std::as_bytes(whole)); },
        placement ? placement->taker(own) : copy);
  };
  for (const auto& [name, values] : arrays_of(model)) receive(name, values);
}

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
    broadcast_bytes(world_, rank, bytes_[static_cast<std::size_t>(rank)], read_own, write);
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

}  // namespace tutti::train
