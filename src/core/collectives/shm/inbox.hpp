#pragma once

#include <pthread.h>

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>

#include "collectives/shm/doorbell.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives::shm {

/// Counts of cells and of bytes in the ring. They only grow, and wrap around at 2^32.
struct InboxPosition {
  std::atomic<std::uint32_t> cells;
  std::atomic<std::uint32_t> bytes;
};

/// The part of an inbox that exists before its first message. Each group of members has its own cache lines.
struct InboxState {
  alignas(128) pthread_mutex_t senders_mutex;  ///< robust; guards the next two members
  InboxPosition written;
  InboxPosition known_taken;  ///< `taken`, as a sender has last read it
  alignas(128) InboxPosition taken;
  alignas(128) Doorbell doorbell;  ///< for the owner and for senders that wait for room
  alignas(128) std::atomic<std::int32_t> open_detours;
  alignas(128) std::atomic<bool> is_overflowing;
};

/// The unsent end of a message.
struct Outgoing {
  std::uint32_t tag = 0;
  std::span<const std::byte> rest = {};
  std::size_t bytes = rest.size();  ///< of the whole message
  bool has_begun = false;

  bool is_sent() const { return has_begun && rest.empty(); }
};

/// The point-to-point messages from all ranks of a node to one of them, its owner. Memory therefore grows
/// with the number of ranks rather than of pairs, and the owner polls one cache line however many ranks send.
///
/// A message is cut into parts. Each part is announced by a cell, and its bytes are in a ring buffer. A tiny
/// part is inside its cell, so the owner gets it with a single cache miss. Parts of different senders may
/// alternate.
///
/// Senders take turns by a mutex, which they only try to lock. A cell becomes visible by a single store, so a
/// sender that is killed while it holds the mutex does no harm to the others.
///
/// A message that cannot wait for room takes a *detour* through the transport; see Mailbox. The inbox only
/// counts the detours that the owner has yet to receive.
///
/// This object is one rank's view of an inbox. Its functions need the progress lock, except for sleep().
class Inbox {
 public:
  struct alignas(64) Cell {
    std::atomic<std::uint32_t> number;  ///< 1 + the number of the cell; written last
    std::uint32_t tag;
    std::uint64_t message_bytes;
    std::uint32_t bytes;     ///< of this part
    std::uint32_t ring_end;  ///< the position in the ring behind this part
    std::uint16_t sender;
    bool is_first;  ///< of its message
    alignas(32) std::array<std::byte, 32> data;
  };

  /// The size of the ring, its cells and the counters of detours, in a group with staging buffers of
  /// `buffer_bytes`.
  static std::size_t memory_bytes(std::size_t buffer_bytes, Rank ranks);
  /// Must be called once by the owner, before any other rank uses the inbox.
  static void initialize(InboxState& state);

  /// `memory` has memory_bytes(). It is not touched before the first message.
  Inbox(InboxState& state, std::byte* memory, std::size_t buffer_bytes, Rank ranks);

  /// Must precede the first message on either side. Throws SystemError if there is no memory.
  void prepare() {
    if (!is_prepared_) commit_memory();
  }

  /// Writes as many parts as there is room for. Returns false if that was none.
  bool put(Rank sender, Outgoing& message);

  /// The next cell, or null. For the owner.
  const Cell* peek() const {
    const std::uint32_t taken = state_->taken.cells.load(std::memory_order_relaxed);
    const Cell& next = cell(taken);
    return next.number.load(std::memory_order_acquire) == taken + 1 ? &next : nullptr;
  }

  /// Copies the part that peek() has returned, unless `to` is null, and frees its room.
  void take(const Cell& part, std::byte* to);

  /// Whether a sender has found no room since the last call. For the owner.
  bool has_overflowed() {
    return state_->is_overflowing.load(std::memory_order_relaxed) && state_->is_overflowing.exchange(false);
  }

  /// The sender adds 1 for a detour, and the owner −1. `is_rest` says that it continues a message that has
  /// begun in the inbox, which only the oldest open detour of a sender can do.
  void count_detour(Rank sender, std::int32_t change, bool is_rest) {
    detours_[sender] += change * (is_rest ? 3 : 2);
    state_->open_detours += change;
  }

  bool next_detour_is_rest(Rank sender) const { return detours_[sender] % 2 != 0; }

  /// The second function may be called without the progress lock, and before prepare().
  bool has_detours_from(Rank sender) const { return has_detours() && detours_[sender] != 0; }

  bool has_detours() const { return state_->open_detours != 0; }

  /// The most parts that an inbox holds.
  std::uint32_t capacity() const { return cell_count_; }

  /// Sleeps until a part is put or taken; see Doorbell::sleep().
  template <class Ready>
  void sleep(Seconds timeout, const Ready& ready) const {
    state_->doorbell.sleep(timeout, ready);
  }

  void wake_sleepers() const { state_->doorbell.ring(); }

 private:
  Cell& cell(std::uint32_t number) const { return cells_[number & (cell_count_ - 1)]; }

  void commit_memory();
  bool try_lock();
  bool has_room(std::uint32_t cells, std::uint32_t ring_end);
  bool put_part(Rank sender, Outgoing& message);

  InboxState* state_;
  std::uint32_t ring_bytes_;  ///< a power of two
  std::uint32_t cell_count_;  ///< the same
  std::byte* ring_;
  Cell* cells_;
  std::atomic<std::int32_t>* detours_;  ///< by sender: twice their number, plus 1 if one is a rest
  std::size_t memory_bytes_;
  bool has_several_senders_;
  bool is_prepared_ = false;
};

}  // namespace tutti::collectives::shm
