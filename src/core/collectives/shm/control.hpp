#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>

#include "collectives/shm/doorbell.hpp"
#include "collectives/shm/inbox.hpp"
#include "collectives/thresholds.hpp"
#include "transport/transport.hpp"

/// The flags and counters with which the ranks of a node synchronize in shared memory. Each rank has one
/// Control object and is the only writer of it, except for `doorbell`, `slots`, `inbox` and the parts of the
/// ArrivalTree. Its counters only grow, so a rank that reads an old value only waits longer.
namespace tutti::collectives::shm {

/// Number of slots of each rank, which operations use alternately. Two are enough: a rank that starts
/// operation n + 2 has seen all ranks start n + 1. So they have all finished reading the slots of operation
/// n.
inline constexpr std::size_t slots_per_rank = 2;

/// Bytes of input data that fit into the first cache line of an ArrivalSlot, after its two header fields.
inline constexpr std::size_t short_payload_bytes = 48;

/// Tells the other ranks that a rank has started an operation. The rank avoids reading its own slot, because
/// the cache lines move to the cores that read them.
struct alignas(128) ArrivalSlot {
  std::atomic<std::uint64_t> operation;  ///< 1 + number of the operation; written after the other members
  std::uint64_t signature;               ///< hash of the call's signature
  /// Holds the rank's input if that has at most short_payload_bytes. If the input is too long for the slot,
  /// this holds the addresses of the rank's input and output buffers instead.
  std::array<std::byte, short_payload_bytes> short_payload;
  /// Holds inputs that are too long for `short_payload`. It starts on a new cache line, because waiting ranks
  /// poll the line of `operation`.
  alignas(128) std::array<std::byte, slot_payload> payload;
};

/// A counter without false sharing. It occupies two cache lines, because some processors load them in pairs.
struct alignas(128) PaddedCounter {
  std::atomic<std::uint64_t> value;
};

/// Says that all ranks have announced an operation; see ArrivalTree.
struct alignas(128) Release {
  std::atomic<std::uint64_t> operation;  ///< 1 + number of the operation; written after `signatures`
  std::uint64_t signatures;              ///< the sum of the hashes of all ranks
  Doorbell doorbell;
};

/// A call of a rank, for error reports. All words are atomic, since other ranks may read them during a write.
struct CallRecord {
  std::atomic<std::uint64_t> operation;  ///< 1 + number of the call in its communicator
  std::array<std::atomic<std::uint64_t>, 6> signature;
};

/// The state of a rank, as far as only waiting and failing ranks need it.
struct alignas(128) RankStatus {
  Doorbell doorbell;                   ///< for the ranks that sleep until this one makes progress
  std::atomic<std::uint32_t> failure;  ///< 0, or 1 + ControlMessage::Kind after an operation has failed
  /// 0, or 1 + the number of operations that the rank had started when it ended its communicator.
  std::atomic<std::uint64_t> closed;
  std::array<char, 2000> text;         ///< the reason of the failure
  std::atomic<std::uint64_t> entered;  ///< 1 + number of the last operation that the rank started
  std::atomic<std::uint64_t> left;     ///< 1 + number of the last operation that it completed
  std::atomic<std::uint64_t> called;   ///< number of calls, including those of other backends
  std::array<CallRecord, 16> calls;    ///< the latest calls; call n is at index n % 16
};

/// The flags and counters of one rank.
struct Control {
  std::array<ArrivalSlot, slots_per_rank> slots;  ///< Group::slot() tells which rank writes them
  PaddedCounter staged;                           ///< chunks that this rank has copied to its staging buffers
  PaddedCounter summed;    ///< chunks of which it has added its slice for its group; see SummingGroups
  PaddedCounter reduced;   ///< chunks of which this rank has reduced its slice
  PaddedCounter consumed;  ///< chunks that this rank no longer reads; lags after short operations
  PaddedCounter copied;    ///< 1 + number of the last operation in which this rank copied input to output
  PaddedCounter
      done;  ///< 1 + number of the last operation after which this rank no longer uses buffers of others
  PaddedCounter meeting;  ///< a counter of the ArrivalTree
  Release release;        ///< only that of rank 0 is used
  RankStatus status;
  InboxState inbox;
};

static_assert(std::atomic<std::uint64_t>::is_always_lock_free &&
              std::atomic<std::uint32_t>::is_always_lock_free);

}  // namespace tutti::collectives::shm
