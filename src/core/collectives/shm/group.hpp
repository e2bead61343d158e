#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "collectives/failure_detector.hpp"
#include "collectives/shm/arrival_tree.hpp"
#include "collectives/shm/control.hpp"
#include "collectives/shm/symmetric_heap.hpp"
#include "collectives/signature.hpp"
#include "transport/shared_memory.hpp"

namespace tutti::collectives::shm {

/// The shared memory of a communicator whose ranks are all on one node: control flags, staging buffers,
/// inboxes and symmetric memory. It also detects ranks that failed or exited.
///
/// Only the thread that executes the current operation may use it, except for the functions about failures.
class Group final : public FailureBoard {
 public:
  /// Allocates the shared memory. Collective. `buffer_bytes` is the size of a staging buffer, `names`
  /// contains a description of each rank for error messages, and `caches` its base::shared_cache(). Throws
  /// SystemError on every rank if memory cannot be shared.
  Group(transport::SharedMemoryFactory& memory_factory, const transport::LocalRank& place,
        std::size_t buffer_bytes, std::vector<std::string> names, std::span<const std::int32_t> caches);

  Rank rank() const { return rank_; }

  Rank ranks() const { return ranks_; }

  std::size_t buffer_bytes() const { return buffer_bytes_; }

  /// See SummingGroups::size_for().
  Rank summing_size() const { return summing_size_; }

  /// Null if the ranks are so few that each reads the slots of all others.
  const ArrivalTree* tree() const { return tree_ ? &*tree_ : nullptr; }

  /// The flags that this rank writes.
  Control& own() { return *controls_[static_cast<std::size_t>(rank_)]; }

  /// The flags of any rank.
  Control& of(Rank rank) const { return *controls_[static_cast<std::size_t>(rank)]; }

  /// The staging buffers that the ranks fill with a chunk, in rank order. The same buffers are used again
  /// after buffers_per_rank chunks, but in a group of exactly two ranks, each time by the other rank. So the
  /// pattern repeats after two laps.
  std::span<std::byte* const> staging_buffers(std::uint64_t chunk) const {
    return row(staging_buffers_, chunk % (2 * buffers_per_rank));
  }

  /// The staging buffer of this rank for a chunk. Throws SystemError if there is no memory at its first use.
  std::byte* buffer_to_fill(std::uint64_t chunk);

  /// The slot in which a rank announces an operation. Slots change their writer as staging buffers do.
  ArrivalSlot& slot(std::uint64_t operation, Rank rank) const {
    return *slots(operation)[static_cast<std::size_t>(rank)];
  }

  /// The slots of all ranks, in rank order.
  std::span<ArrivalSlot* const> slots(std::uint64_t operation) const {
    return row(slots_, operation % (2 * slots_per_rank));
  }

  /// Returns where each rank stores a contribution of `bytes` bytes in its slot, in rank order.
  std::span<std::byte* const> payloads(std::uint64_t operation, std::size_t bytes) const {
    return row(bytes <= short_payload_bytes ? short_payloads_ : payloads_, operation % (2 * slots_per_rank));
  }

  /// Reused memory for one pointer for each rank.
  std::span<const void*> pointers() { return scratch_; }

  SymmetricHeap& heap() { return *heap_; }

  /// Uses the symmetric memory of another group of the same ranks from now on.
  void share_heap_of(const Group& other) { heap_ = other.heap_; }

  /// Describes a rank, for example "rank 3 (host, pid 4711)".
  const std::string& name(Rank rank) const { return names_[static_cast<std::size_t>(rank)]; }

  /// Tells the other ranks that this one has started an operation. The payload of its slot must be complete.
  void announce(std::uint64_t operation, std::uint64_t signature_hash) {
    ArrivalSlot& arrival = slot(operation, rank_);
    arrival.signature = signature_hash;
    arrival.operation.store(operation + 1, std::memory_order_release);
    if (tree_) tree_->arrive(operation, signature_hash);
    wake();
  }

  /// The first other rank that has not announced an operation, or else the last rank.
  Rank first_absent(std::uint64_t operation) const;

  /// Records that this rank has finished its current collective. Its next queued collective may then start.
  void leave() { own().status.left.store(++current, std::memory_order_release); }

  /// Wakes all ranks that sleep until this one makes progress.
  void wake() { own().status.doorbell.ring(); }

  /// The point-to-point messages to a rank. They are independent of the collectives.
  Inbox& inbox(Rank rank) { return inboxes_[static_cast<std::size_t>(rank)]; }

  /// Lists the last call of each rank, one in a line, for error messages. `are_parts` marks sub-calls of
  /// hierarchical collectives, whose sequence numbers differ from those of the user's calls.
  std::string describe_calls(bool are_parts);

  /// Publishes a call of this rank, so that other ranks can compare it with theirs.
  void publish_call(std::uint32_t sequence, const transport::Signature& signature);
  /// The signature of call `sequence` of a rank. Empty if the rank has not called it yet, or made many calls
  /// since.
  std::optional<transport::Signature> call_of(Rank rank, std::uint32_t sequence) const;
  void report_failure(transport::ControlMessage::Kind kind, const std::string& text) noexcept override;
  std::optional<transport::ControlMessage> find_failure(std::uint32_t sequence,
                                                        const transport::Signature& signature) const override;
  /// Describes a rank that can never complete an operation, because its process exited or it destroyed its
  /// communicator. Empty if there is none. `stamp` is 1 + the number of the operation.
  std::optional<std::string> find_missing_rank(std::uint64_t stamp) const;
  /// Tells the other ranks that this one destroys its communicator.
  void close();
  bool is_closed(Rank rank) const override;

  /// Operations are executed one after another: the number of the next new one, and that of the current one.
  std::uint64_t next = 0;
  std::uint64_t current = 0;
  /// Number of chunks that all operations so far have copied through staging buffers. It is equal on every
  /// rank.
  std::uint64_t chunks = 0;
  /// Lower bounds on every rank's counters, as last read or as implied by an announcement. They save reads of
  /// shared cache lines.
  std::vector<std::uint64_t> staged;
  std::vector<std::uint64_t> summed;
  std::vector<std::uint64_t> reduced;
  std::vector<std::uint64_t> consumed;
  std::vector<std::uint64_t> done;

  static constexpr std::size_t buffers_per_rank = 4;

 private:
  /// Returns a row of a table that has a column for each rank.
  template <class T>
  std::span<const T> row(const std::vector<T>& table, std::size_t index) const {
    return std::span(table).subspan(index * static_cast<std::size_t>(ranks_),
                                    static_cast<std::size_t>(ranks_));
  }

  Rank rank_;
  Rank ranks_;
  std::size_t buffer_bytes_;
  Rank summing_size_;
  std::shared_ptr<transport::SharedMemory> memory_;
  std::vector<Control*> controls_;
  std::optional<ArrivalTree> tree_;
  std::vector<Inbox> inboxes_;
  std::vector<std::byte*> staging_buffers_;
  std::array<bool, 2 * buffers_per_rank> is_committed_{};  ///< for the rows of that table
  std::vector<ArrivalSlot*> slots_;
  std::vector<std::byte*> short_payloads_;
  std::vector<std::byte*> payloads_;
  std::vector<const void*> scratch_;
  std::shared_ptr<SymmetricHeap> heap_;
  std::vector<std::string> names_;
  transport::ProcessMonitor process_monitor_;
  std::atomic<bool> has_reported_ = false;  ///< abort() can race with an operation that fails
};

}  // namespace tutti::collectives::shm
