#include "collectives/shm/inbox.hpp"

#include <algorithm>
#include <bit>
#include <cerrno>

#include "base/bits.hpp"
#include "simd/simd.hpp"
#include "transport/shared_memory.hpp"

namespace tutti::collectives::shm {
namespace {

static_assert(sizeof(Inbox::Cell) == 64);

constexpr auto relaxed = std::memory_order_relaxed;

/// The ring is as large as the staging buffers of a rank, so it shrinks with them if memory is scarce.
std::uint32_t ring_bytes_for(std::size_t buffer_bytes) {
  return static_cast<std::uint32_t>(std::bit_floor(std::min<std::size_t>(4 * buffer_bytes, 256 << 10)));
}

/// The cells fill whole pages.
std::uint32_t cell_count_for(std::size_t buffer_bytes) {
  return std::max<std::uint32_t>(64, ring_bytes_for(buffer_bytes) / 1024);
}

/// The room that a part takes in the ring.
std::uint32_t ring_bytes_of(std::size_t part_bytes) {
  return part_bytes <= sizeof(Inbox::Cell::data) ? 0
                                                 : static_cast<std::uint32_t>((part_bytes + 63) / 64 * 64);
}

/// The owner is idle until the first part is written, so even a message that fits into the ring is divided.
std::size_t longest_part(std::size_t message_bytes) {
  return message_bytes <= 64 << 10 ? 16 << 10 : 32 << 10;
}

}  // namespace

std::size_t Inbox::memory_bytes(std::size_t buffer_bytes, Rank ranks) {
  const std::size_t counters =
      base::ceil_div(static_cast<std::size_t>(ranks) * sizeof(std::int32_t), 4096) * 4096;
  return ring_bytes_for(buffer_bytes) + cell_count_for(buffer_bytes) * sizeof(Cell) + counters;
}

void Inbox::initialize(InboxState& state) {
  pthread_mutexattr_t attributes;
  pthread_mutexattr_init(&attributes);
  pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
  pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
  pthread_mutex_init(&state.senders_mutex, &attributes);
  pthread_mutexattr_destroy(&attributes);
}

Inbox::Inbox(InboxState& state, std::byte* memory, std::size_t buffer_bytes, Rank ranks)
    : state_(&state),
      ring_bytes_(ring_bytes_for(buffer_bytes)),
      cell_count_(cell_count_for(buffer_bytes)),
      ring_(memory),
      cells_(reinterpret_cast<Cell*>(memory + ring_bytes_)),
      detours_(reinterpret_cast<std::atomic<std::int32_t>*>(cells_ + cell_count_)),
      memory_bytes_(memory_bytes(buffer_bytes, ranks)),
      has_several_senders_(ranks > 2) {}

void Inbox::commit_memory() {
  transport::commit_memory({ring_, memory_bytes_});
  is_prepared_ = true;
}

bool Inbox::try_lock() {
  const int result = pthread_mutex_trylock(&state_->senders_mutex);
  if (result != EOWNERDEAD) return result == 0;
  // The dead sender may have published a cell without counting it.
  const std::uint32_t cells = state_->written.cells.load(relaxed);
  if (cell(cells).number.load(relaxed) == cells + 1) state_->written.cells.store(cells + 1, relaxed);
  pthread_mutex_consistent(&state_->senders_mutex);
  return true;
}

/// The owner's position is read only if the last known one leaves no room.
bool Inbox::has_room(std::uint32_t cells, std::uint32_t ring_end) {
  InboxPosition& known = state_->known_taken;
  const auto fits = [&] {
    return cells - known.cells.load(relaxed) <= cell_count_ &&
           ring_end - known.bytes.load(relaxed) <= ring_bytes_;
  };
  if (fits()) return true;
  known.cells.store(state_->taken.cells.load(std::memory_order_acquire), relaxed);
  known.bytes.store(state_->taken.bytes.load(std::memory_order_acquire), relaxed);
  if (fits()) return true;
  if (!state_->is_overflowing.load(relaxed)) state_->is_overflowing.store(true, relaxed);
  return false;
}

bool Inbox::put_part(Rank sender, Outgoing& message) {
  const std::uint32_t number = state_->written.cells.load(relaxed);
  const std::uint32_t start = state_->written.bytes.load(relaxed);
  const std::uint32_t offset = start & (ring_bytes_ - 1);
  const auto bytes = std::min<std::size_t>(
      {message.rest.size(), longest_part(message.bytes), ring_bytes_ / 4, ring_bytes_ - offset});
  const std::uint32_t end = start + ring_bytes_of(bytes);
  if (!has_room(number + 1, end)) return false;
  Cell& part = cell(number);
  simd::copy_shared(end == start ? part.data.data() : ring_ + offset, message.rest.data(), bytes);
  part.tag = message.tag;
  part.message_bytes = message.bytes;
  part.bytes = static_cast<std::uint32_t>(bytes);
  part.ring_end = end;
  part.sender = static_cast<std::uint16_t>(sender);
  part.is_first = !message.has_begun;
  // try_lock() relies on the order of these three stores.
  state_->written.bytes.store(end, relaxed);
  part.number.store(number + 1, std::memory_order_release);
  state_->written.cells.store(number + 1, std::memory_order_release);
  message.rest = message.rest.subspan(bytes);
  message.has_begun = true;
  return true;
}

bool Inbox::put(Rank sender, Outgoing& message) {
  if (has_several_senders_ && !try_lock()) return false;
  const bool has_written = put_part(sender, message);
  if (has_written) wake_sleepers();
  // The owner may make room as fast as it is filled, but the other senders must get their turns.
  for (int parts = 1; has_written && parts < 8 && !message.is_sent() && put_part(sender, message);) ++parts;
  if (has_several_senders_) pthread_mutex_unlock(&state_->senders_mutex);
  return has_written;
}

void Inbox::take(const Cell& part, std::byte* to) {
  const std::uint32_t room = ring_bytes_of(part.bytes);
  if (to != nullptr)
    simd::copy_shared(to, room == 0 ? part.data.data() : ring_ + ((part.ring_end - room) & (ring_bytes_ - 1)),
                      part.bytes);
  state_->taken.bytes.store(part.ring_end, std::memory_order_release);
  state_->taken.cells.store(state_->taken.cells.load(relaxed) + 1, std::memory_order_release);
}

}  // namespace tutti::collectives::shm
