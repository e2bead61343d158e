#include "synchronizer/state_transfer.hpp"

#include <algorithm>
#include <cmath>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "base/state.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "synchronizer/change_exchange.hpp"

namespace tutti::synchronizer {
namespace {

/// What a rank tells the others about its state.
struct Summary {
  std::uint64_t merges = 0;
  std::uint64_t step = 0;
  std::uint64_t updates = 0;
  std::uint64_t ranks_differ = 0;
  std::uint64_t fingerprint = 0;  ///< equal on ranks that can go on together with their own replicas
  double distance = 0;            ///< of its replica from its center, if it has one
};

Summary summary_of(const Run& run, const State& state) {
  const State method = state.part(method_prefix);
  Summary summary{.merges = method.find_integer(merges_name).value_or(0),
                  .step = state.integer("step"),
                  .updates = state.integer("updates"),
                  .ranks_differ = state.integer("ranks_differ")};
  std::uint64_t hash = base::mix(summary.merges);
  if (method.contains(methods::center_name)) {
    const std::span<const float> center = method.array<float>(methods::center_name);
    hash = hash_values(center, hash);
    if (center.size() == run.parameters.size()) summary.distance = distance(run.parameters, 0, center);
  }
  if (method.contains(plan_name)) hash = base::hash_string(method.text(plan_name), hash);
  if (summary.ranks_differ == 0) {
    hash = base::mix(hash + summary.step);
    for (const std::uint64_t tensor : run.parameters.hashes()) hash = base::mix(hash ^ tensor);
  }
  summary.fingerprint = hash;
  return summary;
}

/// Chooses the rank whose state the others copy. Among those with the most merges, it prefers replicas near
/// the center: if a diverged replica were copied, the ranks would agree, and none would be seen as an
/// outlier.
const Summary& choose_source(std::span<const Summary> all) {
  const auto is_near = [&](const Summary& own) {
    constexpr double max_distance_ratio = 8;
    return std::isfinite(own.distance) && std::ranges::none_of(all, [&](const Summary& other) {
             return other.merges == own.merges && other.distance > 0 &&
                    own.distance > max_distance_ratio * other.distance;
           });
  };
  return *std::ranges::max_element(all, {}, [&](const Summary& each) {
    return std::tuple(each.merges, each.step > 0, is_near(each), each.step);
  });
}

/// Returns the state of the method that another rank can take over.
State transferable_method(State state) {
  erase_codecs(state);
  State method = state.part(method_prefix);
  for (const char* const name : {drops_name, pace_name}) method.erase(name);
  return method;
}

/// Returns the integers in the state of a method that all ranks must agree on.
State counters_of(const State& method) {
  State counters;
  for (const auto& [name, value] : method.entries()) {
    if (base::is_number(value, DType::u64) && name != last_own_step_name) counters.set(name, value);
  }
  return counters;
}

/// The state of the source, on a rank that has received it.
struct Received {
  std::vector<TensorValues> tensors;
  State method;
  std::string packed;
};

/// Sends the state of rank 0 of `group`. Only tensors that differ are sent.
Received send_state(Communicator& group, const Run& run, const State& method) {
  const bool is_source = group.rank() == 0;
  const auto& pack_state = run.options.pack_state;
  Received received;
  for (const Tensors* const part : {&run.parameters, &run.buffers, &run.optimizer}) {
    if (part == &run.optimizer && pack_state) continue;
    broadcast_to_copies(group, *part, differing_ranges(group, *part), received.tensors);
  }
  received.method = collectives::broadcast_state(group, method, 0);
  if (pack_state) received.packed = collectives::broadcast_string(group, is_source ? pack_state(true) : "");
  return received;
}

}  // namespace

std::uint64_t transfer_state(const Run& run, State& own) {
  Communicator& world = run.world;
  const Summary own_summary = summary_of(run, own);
  std::vector<Summary> all = world.allgather_value(own_summary, {.name = "state: summary"});
  const Summary& newest = choose_source(all);
  const auto source = static_cast<Rank>(&newest - all.data());
  const auto needs_state = [&](const Summary& each) {
    return &each != &newest && (each.step == 0 || each.fingerprint != newest.fingerprint);
  };
  const bool receives = needs_state(all[static_cast<std::size_t>(world.rank())]);

  // The counters of the method decide which collectives a rank makes, so all ranks need those of the source.
  const State method = transferable_method(own);
  const State own_counters = counters_of(method);
  const State counters = collectives::broadcast_state(world, own_counters, source);

  Received received;
  std::uint64_t sent_bytes = 0;
  if (std::ranges::any_of(all, needs_state)) {
    // The link to a rank may be slow, so those that need nothing get nothing.
    const bool takes_part = receives || world.rank() == source;
    Communicator group = world.split(takes_part ? 0 : 1, world.rank() == source ? 0 : 1);
    if (takes_part) received = send_state(group, run, method);
    sent_bytes = group.traffic().bytes;
  }

  if (receives) {
    for (const TensorValues& chunk : received.tensors) chunk.write();
    if (run.options.unpack_state) run.options.unpack_state(received.packed);
    own = {};
    own.set_integer("updates", newest.updates);
    own.add(method_prefix, received.method);
  } else {
    for (const auto& [name, value] : own_counters.entries()) own.erase(std::string(method_prefix) + name);
    own.add(method_prefix, counters);
  }
  for (const char* const name : {"step", "batch"})
    own.set_integer(name, std::ranges::max(all, {}, &Summary::step).step);
  own.set_integer("ranks_differ", newest.ranks_differ);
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
