#include "methods/policies/memory.hpp"

#include <algorithm>

#include "codecs/codec.hpp"
#include "codecs/tiled.hpp"

namespace tutti::methods {
namespace {

constexpr double fp32_bytes = sizeof(float);

/// Returns the bytes of message buffers per value in flight. On a low-bandwidth link, all chunks are in
/// flight at once.
double message_memory(const Codec* codec, Rank replicas) {
  if (codec == nullptr || codec->aggregation() == Aggregation::allreduce) return 0;
  constexpr std::size_t count = 1 << 18;
  const double encoding = static_cast<double>(codec->max_bytes(count)) / count;
  // With owners, a rank holds its own encoding, the contributions to its slice, and the encoded result.
  return encoding * (codec->aggregation() == Aggregation::by_owner ? 3 : replicas + 1);
}

bool has_owner_residuals(const Codec* codec) {
  return codec != nullptr && codec->has_feedback() && codec->aggregation() == Aggregation::by_owner;
}

/// The memory of a Reducer: the gradient buffer, and with error feedback one model-sized residual each for
/// the rank's roles as sender and as owner.
EngineMemory memory_for_gradients(const Codec* codec, Rank replicas) {
  double residuals = has_owner_residuals(codec) ? fp32_bytes : 0;
  if (codec != nullptr && codec->has_feedback()) residuals += fp32_bytes;
  const double held = fp32_bytes + residuals;
  const double messages = message_memory(codec, replicas);
  // On a GPU, an owner stores the residual only for its own slices.
  const double not_owned = has_owner_residuals(codec) ? fp32_bytes - fp32_bytes / replicas : 0;
  return {
      .training = held + messages, .peak = held + std::max(messages, residuals), .least = held - not_owned};
}

EngineMemory memory_of_phase(const Phase& phase, const Codec* codec, Rank replicas, double weight_bytes,
                             bool may_keep_encodings) {
  if (has<PlanningPolicy>(phase)) {
    const std::vector<Phase> largest = make_phases("local:delay=1", 0, replicas, 0, 0);
    return memory_of_phase(largest.front(), codecs::make_codec("int4").get(), replicas, weight_bytes, false);
  }
  const Footprint footprint = phase.footprint(1, codec != nullptr);
  const double arrays = fp32_bytes * footprint.models;
  const double snapshot = fp32_bytes * footprint.global_models;
  const auto* const policy = std::get_if<LockstepPolicy>(&phase.policy);
  if (policy == nullptr || policy->payload == Payload::gradient) {
    const EngineMemory gradients = memory_for_gradients(codec, replicas);
    return {gradients.training + arrays, gradients.peak + arrays + snapshot, snapshot,
            gradients.least + arrays};
  }
  if (!policy->sends_deltas(codec != nullptr)) {
    const double with_mean = snapshot + fp32_bytes;
    return {with_mean, with_mean + std::max(weight_bytes, snapshot), snapshot, with_mean};
  }
  const auto fragments = static_cast<double>(policy->schedule.fragments);
  const double residual = has_owner_residuals(codec) ? fp32_bytes / replicas : 0;
  const double messages = message_memory(codec, replicas) / fragments;
  const bool is_delayed = policy->schedule.delay > 0;
  const double spared = may_keep_encodings ? spared_arrays(codec, is_delayed) * fp32_bytes / fragments : 0;
  // An evaluation saves this rank's replica, and averages one fragment at a time. It needs an extra buffer
  // only if there is no usual one, or if a delayed exchange occupies it.
  const double evaluation = weight_bytes + (is_delayed || spared > 0 ? fp32_bytes / fragments : 0) + messages;
  // With a delay, a saved state also has the buffers of the fragment in flight.
  const double checkpoint = residual + (is_delayed ? arrays : snapshot);
  // With three or more members, an elastic run keeps the result of the last exchange, in case a member has
  // missed it.
  const double last_sum = codec != nullptr && replicas > 2 ? fp32_bytes / fragments : 0;
  const double download = snapshot + messages + last_sum;
  const double held = arrays - spared + residual;
  // Of the three encodings of a tile, the contributions to its owner are freed after an exchange.
  const double encodings = spared > 0 ? messages * 2 / 3 : 0;
  return {held + messages, held + encodings + std::max({evaluation, checkpoint, download, spared + messages}),
          snapshot, held + last_sum};
}

}  // namespace

int spared_arrays(const Codec* codec, bool is_delayed) {
  const codecs::TiledCodec* const tiled = codec != nullptr ? codecs::TiledCodec::of(*codec) : nullptr;
  if (tiled == nullptr || (is_delayed && tiled->is_slow())) return 0;
  return is_delayed || !tiled->has_plain_residual() ? 1 : 2;
}

EngineMemory memory_per_parameter(std::span<const Phase> phases, const Codec* codec, Rank replicas,
                                  double weight_bytes, bool may_keep_encodings) {
  EngineMemory most;
  for (const Phase& phase : phases) {
    EngineMemory one = memory_of_phase(phase, codec, replicas, weight_bytes, may_keep_encodings);
    const auto* const policy = std::get_if<LockstepPolicy>(&phase.policy);
    if (policy != nullptr && policy->replica != ReplicaScope::rank) {
      for (double* const bytes : {&one.training, &one.peak, &one.least})
        *bytes += fp32_bytes;  // the replica's gradient buffer
    }
    most = {.training = std::max(most.training, one.training),
            .peak = std::max(most.peak, one.peak),
            .snapshot = std::max(most.snapshot, one.snapshot),
            .least = std::max(most.least, one.least)};
  }
  return most;
}

}  // namespace tutti::methods
