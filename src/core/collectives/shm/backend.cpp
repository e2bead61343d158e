#include "collectives/shm/backend.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <vector>

#include "collectives/backend_context.hpp"
#include "collectives/tuning_profile.hpp"

namespace tutti::collectives::shm {

using schedule::Collective;

namespace {

/// Bytes of the smallest staging buffer. With smaller ones, messages are faster than shared memory.
constexpr std::size_t min_buffer_bytes = 4096;

/// Bytes of a staging buffer. If each rank has a core, the buffer fits into the cache of that core. If ranks
/// share cores, each chunk costs a context switch, which is slower than a cache miss, so chunks are longer.
constexpr std::size_t dedicated_buffer_bytes = 64 << 10;
constexpr std::size_t oversubscribed_buffer_bytes = 128 << 10;

/// How many times a rank copies and adds each byte of the message.
struct Passes {
  double copies = 0;
  double additions = 0;
};

Passes passes_of(Collective collective, double ranks) {
  switch (collective) {
    case Collective::allreduce: return {2, 1};
    case Collective::reduce_scatter: return {1, 1};
    case Collective::reduce: return {1, 1 / ranks};
    case Collective::alltoall: return {2, 0};
    case Collective::allgather:
    case Collective::broadcast: return {1 + 1 / ranks, 0};
    default: schedule::fail_without_backend(collective);
  }
}

}  // namespace

SharedMemoryBackend::SharedMemoryBackend(BackendContext& communicator)
    : runtime_(communicator.runtime()), detector_(communicator.detector()) {}

/// Tries smaller and smaller buffers, because containers often limit the size of shared memory.
void SharedMemoryBackend::open(transport::SharedMemoryFactory& factory, const transport::LocalRank& place,
                               std::span<const std::int32_t> caches) {
  std::vector<std::string> names;
  for (Rank r = 0; r < place.ranks; ++r) names.push_back(detector_.transport().describe(r));
  std::string reason;
  std::size_t first = runtime_.options.shm_chunk_bytes;
  if (first == 0)
    first = static_cast<unsigned>(place.ranks) <= runtime_.processors ? dedicated_buffer_bytes
                                                                      : oversubscribed_buffer_bytes;
  for (std::size_t buffer_bytes = first; buffer_bytes >= min_buffer_bytes; buffer_bytes /= 2) {
    try {
      group_ = std::make_shared<Group>(factory, place, buffer_bytes, names, caches);
      detector_.use_board(group_.get());
      return;
    } catch (const SystemError& error) {
      reason = error.what();
    }
  }
  if (place.rank == 0)
    runtime_.log.once(base::Level::warning, "shared memory is not available, so ranks use messages: {}",
                      reason);
}

std::string SharedMemoryBackend::connection() const {
  return fmt::format("shared memory between {} ranks", group_->ranks());
}

Seconds SharedMemoryBackend::predict(const Call& call) {
  return predict_shared_memory(call, group_->ranks(), runtime_);
}

Seconds predict_shared_memory(const Call& call, Rank ranks, const Runtime& runtime) {
  const schedule::LinkCost memory =
      runtime.profile ? runtime.profile->memory.value_or(default_memory) : default_memory;
  const auto p = static_cast<double>(ranks);
  const auto bytes = static_cast<double>(message_bytes(call, ranks));
  const double load = std::max(1.0, p / runtime.processors);
  // Short contributions are sent with the arrival flags, and every rank reduces all of them.
  if (bytes <= static_cast<double>(runtime.thresholds.slot_bytes))
    return Seconds(load * (memory.latency_s + p * bytes * memory.reduce_seconds_per_byte));
  const Passes passes = passes_of(call.collective, p);
  return Seconds(load * (2 * memory.latency_s + bytes * (passes.copies * memory.seconds_per_byte +
                                                         passes.additions * memory.reduce_seconds_per_byte)));
}

}  // namespace tutti::collectives::shm
