#include "collectives/shm/short_call.hpp"

#include <cstring>

#include "base/wait.hpp"
#include "collectives/shm/staged_collective.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives::shm {
namespace {

using schedule::Collective;

/// Largest contribution in bytes that is prefetched. Prefetching more would delay the reduction.
constexpr std::size_t prefetched_bytes = 2048;

/// Writes the output of this rank, if it has one. `contributions` are those of all ranks.
void write_output(const Call& call, Rank rank, std::span<const void* const> contributions) {
  if (call.collective == Collective::broadcast) {
    if (rank != call.root)
      std::memcpy(call.output, contributions[static_cast<std::size_t>(call.root)],
                  call.count * call.element_bytes());
  } else if (call.collective == Collective::allreduce || rank == call.root) {
    simd::reduce_many(call.op, call.type, {call.output, call.output_type()}, contributions, call.type,
                      call.count, call.divisor(contributions.size()));
  }
}

/// Returns whether all other ranks announce the same call within `spins` pauses.
bool announce_and_await(Group& group, const transport::Signature& signature, std::uint32_t spins) {
  const std::uint64_t number = group.current;
  const std::uint64_t signature_hash = hash_of(signature);
  group.own().status.entered.store(number + 1, std::memory_order_release);
  group.announce(number, signature_hash);
  const auto awaits = [&](const std::atomic<std::uint64_t>& operation) {
    while (operation.load(std::memory_order_acquire) <= number) {
      if (spins-- == 0) return false;
      base::pause_processor();
    }
    return true;
  };
  if (const ArrivalTree* const tree = group.tree())
    return awaits(tree->release().operation) && tree->is_unanimous(signature_hash);
  const std::span<ArrivalSlot* const> slots = group.slots(number);
  for (std::size_t r = 0; r < slots.size(); ++r) {
    if (r == static_cast<std::size_t>(group.rank())) continue;
    if (!awaits(slots[r]->operation) || slots[r]->signature != signature_hash) return false;
  }
  return true;
}

/// For an allreduce, a reduce or a broadcast.
bool exchange_buffers(Group& group, const Call& call, const transport::Signature& signature,
                      std::uint32_t spins) {
  const std::size_t bytes = call.count * call.element_bytes();
  const auto own = static_cast<std::size_t>(group.rank());
  const std::span<std::byte* const> payloads = group.payloads(group.current, bytes);
  const bool is_allreduce = call.collective == Collective::allreduce;
  if (is_allreduce || (call.collective == Collective::broadcast) == (group.rank() == call.root))
    simd::copy_shared(payloads[own], call.input, bytes);
  const std::span<const void*> contributions = group.pointers();
  for (std::size_t r = 0; r < payloads.size(); ++r) contributions[r] = r == own ? call.input : payloads[r];
  if (!announce_and_await(group, signature, spins)) return false;
  // In a group of two, this rank writes to the other's slot two operations later; see Group::slot().
  if (payloads.size() == 2 && is_allreduce && bytes > short_payload_bytes && bytes <= prefetched_bytes)
    simd::prefetch_for_writing(payloads[1 - own], bytes);
  if (bytes > 0) write_output(call, group.rank(), contributions);
  return true;
}

bool exchange_blocks(Group& group, const SizeThresholds& thresholds, const Call& call,
                     const transport::Signature& signature, std::uint32_t spins) {
  StagedCollective chunks(call, group.rank(), group.ranks(), group.buffer_bytes(), thresholds);
  const std::span<std::byte* const> payloads = group.payloads(group.current, chunks.total_bytes());
  chunks.write_slot(payloads);
  const bool is_uneven = call.collective == Collective::alltoallv;
  if (is_uneven) chunks.stream().announce(group.slot(group.current, group.rank()));
  if (!announce_and_await(group, signature, spins)) return false;
  if (is_uneven && !(chunks.read_announcements(group.slots(group.current)) && chunks.fits_in_slot()))
    return false;
  chunks.read_slots(payloads, group.pointers());
  return true;
}

}  // namespace

bool try_short_call(Group& group, const SizeThresholds& thresholds, const Call& call,
                    const transport::Signature& signature, std::uint32_t spins) {
  const bool is_complete = schedule::is_by_rank(call.collective)
                               ? exchange_blocks(group, thresholds, call, signature, spins)
                               : exchange_buffers(group, call, signature, spins);
  if (!is_complete) return false;
  ++group.next;
  group.leave();
  return true;
}

}  // namespace tutti::collectives::shm
