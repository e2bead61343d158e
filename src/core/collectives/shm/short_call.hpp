#pragma once

#include <algorithm>
#include <cstdint>

#include "collectives/call.hpp"
#include "collectives/shm/block_stream.hpp"
#include "collectives/shm/group.hpp"
#include "collectives/thresholds.hpp"

/// The fast path of a collective whose contributions fit into an ArrivalSlot.
/// It creates no Operation, which would take longer than the transfer between the cores.
///
/// It is compatible with SharedMemoryOperation, so each rank may use either. Both begin with
/// Group::announce().
namespace tutti::collectives::shm {

/// Whether a call can use try_short_call(). Returns false while an earlier operation is incomplete.
inline bool is_short_call(const Call& call, const Group& group, const SizeThresholds& thresholds) {
  if (!call.counts.empty() || call.prescale != 1.0 || group.current != group.next) return false;
  const std::size_t limit = std::min(thresholds.slot_bytes, group.buffer_bytes());
  if (!call.sent_counts.empty()) {
    const BlockStream stream(call, group.rank(), group.ranks(), thresholds.slot_bytes);
    return stream.is_announced(group.rank());
  }
  const bool sums_all =
      call.collective == schedule::Collective::allreduce || call.collective == schedule::Collective::reduce;
  if (group.ranks() > few_ranks && sums_all &&
      !thresholds.is_flat(call.count * call.element_bytes(), group.ranks(), false))
    return false;
  const Rank blocks = schedule::properties_of(call.collective).input_by_rank ? group.ranks() - 1 : 1;
  return call.count * call.element_bytes() * static_cast<std::size_t>(blocks) <= limit;
}

/// Announces the call, and completes it if all ranks announce the same one within `spins` pauses of the
/// processor.
///
/// If it returns false, a SharedMemoryOperation must continue the call; see its skip_announcement(). That
/// operation yields, sleeps and reports errors.
bool try_short_call(Group& group, const SizeThresholds& thresholds, const Call& call,
                    const transport::Signature& signature, std::uint32_t spins);

}  // namespace tutti::collectives::shm
