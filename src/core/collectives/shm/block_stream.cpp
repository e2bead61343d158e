#include "collectives/shm/block_stream.hpp"

#include <algorithm>
#include <cstring>

#include "base/random.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives::shm {
namespace {

// The short payload of an announcement begins with a stream of at most `tiny_stream_bytes`. Otherwise it has
// the addresses of the buffers, and the end of the sender's own block in its input. The long payload begins
// with the starts of all blocks but the first, and a longer stream may follow them.
constexpr std::size_t tiny_stream_bytes = 32;
constexpr std::size_t own_end_at = 16;
constexpr std::size_t length_at = 32;
constexpr std::size_t checksum_at = 40;

void store_word(std::byte* to, std::uint64_t word) {
  std::memcpy(to, &word, sizeof word);
}

std::uint64_t load_word(const std::byte* from) {
  std::uint64_t word = 0;
  std::memcpy(&word, from, sizeof word);
  return word;
}

std::uint64_t hash_of_block(Rank from, Rank to, std::size_t bytes) {
  return base::mix(base::mix(static_cast<std::uint64_t>(from) << 32U | static_cast<std::uint64_t>(to)) +
                   bytes);
}

}  // namespace

BlockStream::BlockStream(const Call& call, Rank rank, Rank ranks, std::size_t slot_bytes)
    : call_(call), rank_(rank), ranks_(ranks), block_(call.count * call.element_bytes()) {
  if (!is_uneven()) {
    own_input_ = own_output_ = block_ * static_cast<std::size_t>(rank);
    length_ = block_ * static_cast<std::size_t>(ranks - 1);
    return;
  }
  for (Rank r = 0; r < ranks; ++r) {
    if (r < rank) own_input_ += sent_to(r), own_output_ += expected_from(r);
    if (r != rank) length_ += sent_to(r);
  }
  announced_bytes_ = std::min(slot_bytes, slot_payload - table_bytes());
}

/// Includes padding to a cache line.
std::size_t BlockStream::table_bytes() const {
  return (static_cast<std::size_t>(std::max(0, ranks_ - 2)) * sizeof(std::uint64_t) + 63) / 64 * 64;
}

std::uint64_t BlockStream::checksum() const {
  std::uint64_t sum = 0;
  for (Rank r = 0; r < ranks_; ++r) {
    if (r != rank_) sum += hash_of_block(rank_, r, sent_to(r)) - hash_of_block(r, rank_, expected_from(r));
  }
  return sum;
}

void BlockStream::announce(ArrivalSlot& slot) const {
  const std::uint64_t sum = checksum();
  std::size_t start = 0;
  for (Rank place = 1; place < ranks_ - 1; ++place) {
    start += sent_to((rank_ + place) % ranks_);
    store_word(&slot.payload[static_cast<std::size_t>(place - 1) * sizeof(std::uint64_t)], start);
  }
  if (is_announced(rank_)) {
    write({0, length_},
          length_ <= tiny_stream_bytes ? slot.short_payload.data() : slot.payload.data() + table_bytes());
  } else {
    store_word(&slot.short_payload[own_end_at], own_input_ + sent_to(rank_));
  }
  store_word(&slot.short_payload[length_at], length_);
  store_word(&slot.short_payload[checksum_at], sum);
}

bool BlockStream::read_announcements(std::span<ArrivalSlot* const> slots) {
  slots_ = slots;
  std::uint64_t sum = checksum();
  for (Rank r = 0; r < ranks_; ++r) {
    if (r != rank_) sum += load_word(&slots[static_cast<std::size_t>(r)]->short_payload[checksum_at]);
  }
  // The second test keeps this rank within its buffers even if checksums collide.
  return sum == 0 && !wrong_sender();
}

std::optional<Rank> BlockStream::wrong_sender() const {
  for (Rank r = 0; r < ranks_; ++r) {
    if (r != rank_ && range_in(r).count != expected_from(r)) return r;
  }
  return std::nullopt;
}

std::size_t BlockStream::length(Rank sender) const {
  if (!is_uneven() || sender == rank_) return length_;
  return load_word(&slots_[static_cast<std::size_t>(sender)]->short_payload[length_at]);
}

std::size_t BlockStream::start_of(Rank sender, Rank place) const {
  if (!is_uneven() || place == 0) return block_ * static_cast<std::size_t>(place);
  if (place == ranks_ - 1) return length(sender);
  const ArrivalSlot& slot = *slots_[static_cast<std::size_t>(sender)];
  return load_word(&slot.payload[static_cast<std::size_t>(place - 1) * sizeof(std::uint64_t)]);
}

Part BlockStream::range_in(Rank sender) const {
  const Rank place = place_of(sender, rank_);
  const std::size_t first = start_of(sender, place);
  return {first, start_of(sender, place + 1) - first};
}

const std::byte* BlockStream::announced_stream(Rank sender) const {
  const ArrivalSlot& slot = *slots_[static_cast<std::size_t>(sender)];
  return length(sender) <= tiny_stream_bytes ? slot.short_payload.data()
                                             : slot.payload.data() + table_bytes();
}

std::size_t BlockStream::offset_in_input(Rank sender) const {
  if (!is_uneven() || sender == rank_) return own_input_;
  const std::size_t first = range_in(sender).first;
  if (rank_ < sender) return first - start_of(sender, place_of(sender, 0));
  return first + load_word(&slots_[static_cast<std::size_t>(sender)]->short_payload[own_end_at]);
}

void BlockStream::write(Part range, std::byte* to) const {
  const auto* const input = static_cast<const std::byte*>(call_.input);
  const std::size_t behind_own = length_ - own_input_;
  if (const Part later = common_part(range, {0, behind_own}); later.count > 0)
    simd::copy_shared(to, input + own_input_ + sent_to(rank_) + later.first, later.count);
  if (const Part earlier = common_part(range, {behind_own, own_input_}); earlier.count > 0)
    simd::copy_shared(to + (earlier.first - range.first), input + (earlier.first - behind_own),
                      earlier.count);
}

}  // namespace tutti::collectives::shm
