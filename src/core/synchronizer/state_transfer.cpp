#include "synchronizer/state_transfer.hpp"

#include <algorithm>
#include <iterator>
#include <string>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "reducer/states.hpp"

namespace tutti::synchronizer {
namespace {

/// What a rank tells the others about its state.
struct Summary {
  std::uint64_t merges = 0;
  std::uint64_t step = 0;
  std::uint64_t updates = 0;
  std::uint64_t ranks_differ = 0;
  std::uint64_t fingerprint = 0;  ///< equal on ranks that can go on together with their own replicas
};

Summary summary_of(const Run& run, const SyncState& state) {
  const std::uint64_t merges = SavedArrays(state.arrays).number(merges_name).value_or(0);
  std::uint64_t hash = base::mix(merges);
  for (const SyncState::Array& array : state.arrays) {
    if (array.name == methods::center_name) hash = hash_values(array.values, hash);
  }
  if (!state.ranks_differ) {
    hash = base::mix(hash + state.step);
    for (const std::uint64_t tensor : run.parameters.hashes()) hash = base::mix(hash ^ tensor);
  }
  return {merges, state.step, state.updates, state.ranks_differ ? 1U : 0U, hash};
}

bool is_common_counter(const SyncState::Array& array) {
  return has_size_of_number(array) && array.name != last_own_step_name;
}

/// The state of the source, on a rank that has received it.
struct Received {
  std::vector<TensorValues> tensors;
  std::vector<SyncState::Array> arrays;
  std::string packed;
};

/// Sends the state of rank 0 of `group`, whose arrays are `arrays`. Only tensors that differ are sent.
Received send_state(Communicator& group, const Run& run, std::vector<SyncState::Array>& arrays) {
  const bool is_source = group.rank() == 0;
  const auto& pack_state = run.options.pack_state;
  Received received;
  for (const Tensors* const part : {&run.parameters, &run.buffers, &run.optimizer}) {
    if (part == &run.optimizer && pack_state) continue;
    broadcast_to_copies(group, *part, differing_ranges(group, *part), received.tensors);
  }
  reducer::broadcast_arrays(group, is_source ? arrays : received.arrays, 0);
  if (pack_state) received.packed = collectives::broadcast_string(group, is_source ? pack_state(true) : "");
  return received;
}

}  // namespace

std::uint64_t transfer_state(const Run& run, PortableState& own) {
  Communicator& world = run.world;
  const Summary own_summary = summary_of(run, own.state);
  std::vector<Summary> all = world.allgather_value(own_summary, {.name = "state: summary"});
  const Summary& newest = *std::ranges::max_element(
      all, {}, [](const Summary& each) { return std::pair(each.merges, each.step); });
  const auto source = static_cast<Rank>(&newest - all.data());
  const auto needs_state = [&](const Summary& each) {
    return &each != &newest && (each.step == 0 || each.fingerprint != newest.fingerprint);
  };
  const bool receives = needs_state(all[static_cast<std::size_t>(world.rank())]);

  // The counters of the method decide which collectives a rank makes, so all ranks need those of the source.
  std::vector<SyncState::Array> counters;
  std::ranges::copy_if(own.state.arrays, std::back_inserter(counters), is_common_counter);
  reducer::broadcast_arrays(world, counters, source);

  Received received;
  std::uint64_t sent_bytes = 0;
  if (std::ranges::any_of(all, needs_state)) {
    // The link to a rank may be slow, so those that need nothing get nothing.
    const bool takes_part = receives || world.rank() == source;
    Communicator group = world.split(takes_part ? 0 : 1, world.rank() == source ? 0 : 1);
    if (takes_part) received = send_state(group, run, own.state.arrays);
    sent_bytes = group.traffic().bytes;
  }

  if (receives) {
    for (const TensorValues& chunk : received.tensors) chunk.write();
    if (run.options.unpack_state) run.options.unpack_state(received.packed);
    own = {.state = {.updates = newest.updates, .arrays = std::move(received.arrays)}};
  } else {
    std::erase_if(own.state.arrays, is_common_counter);
    std::ranges::move(counters, std::back_inserter(own.state.arrays));
  }
  own.state.batch = own.state.step = std::ranges::max(all, {}, &Summary::step).step;
  own.state.ranks_differ = newest.ranks_differ != 0;
  return sent_bytes;
}

void transfer_final_state(const Run& run) {
  if (!run.options.pack_state) return;
  const bool is_source = run.world.rank() == 0;
  const std::string packed =
      collectives::broadcast_string(run.world, is_source ? run.options.pack_state(false) : "");
  if (!is_source) run.options.unpack_state(packed);
}

}  // namespace tutti::synchronizer
