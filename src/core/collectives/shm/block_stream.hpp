#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "collectives/call.hpp"
#include "collectives/shm/chunking.hpp"
#include "collectives/shm/control.hpp"

namespace tutti::collectives::shm {

/// Locates the blocks of an alltoall, an alltoallv or a scatter, in which each receiver gets other data. All
/// sizes are in bytes.
///
/// A sender's *stream* consists of its blocks for the other ranks, beginning with the next rank. The stream
/// is staged chunk by chunk, and each receiver copies the range that is meant for it. So the number of chunks
/// follows from the bytes that a rank sends, however unequal its blocks are.
///
/// The counts of an alltoallv differ between ranks, so they are no part of the signature. Each rank announces
/// where its blocks begin, and a checksum of the counts that it sends and expects. The checksums of all ranks
/// add up to 0 if the counts agree. A short stream is a part of the announcement, too.
class BlockStream {
 public:
  /// With more ranks, the announcement of an alltoallv would not fit into a slot.
  static constexpr Rank max_ranks = slot_payload / sizeof(std::uint64_t);

  static bool is_used_by(schedule::Collective collective) {
    return schedule::properties_of(collective).input_by_rank && !schedule::is_reduction(collective);
  }

  /// `call` must outlive the object. Streams of more than `slot_bytes` are never announced.
  BlockStream(const Call& call, Rank rank, Rank ranks, std::size_t slot_bytes);

  /// Writes this rank's announcement of an alltoallv. It leaves the first 16 bytes of the slot's short
  /// payload alone, unless the stream is in the slot.
  void announce(ArrivalSlot& slot) const;
  /// Returns whether the counts of all ranks agree. Until then, an alltoallv knows only its own stream.
  bool read_announcements(std::span<ArrivalSlot* const> slots);
  /// A rank that sends this one another number of bytes than it expects.
  std::optional<Rank> wrong_sender() const;

  /// The length of a rank's stream. In a scatter, it is that of the root.
  std::size_t length(Rank sender) const;
  /// The range of another rank's stream that is meant for this rank.
  Part range_in(Rank sender) const;

  /// Whether a rank's stream is a part of its announcement of an alltoallv.
  bool is_announced(Rank sender) const { return is_uneven() && length(sender) <= announced_bytes_; }

  const std::byte* announced_stream(Rank sender) const;
  /// The offset of this rank's block in the input of a rank.
  std::size_t offset_in_input(Rank sender) const;
  /// Copies a range of this rank's stream to shared memory.
  void write(Part range, std::byte* to) const;

  /// Calls `visit(sender, block)` with each block of the output. It begins with this rank's own block, so
  /// that not all ranks read the same memory at the same time.
  template <class Visit>
  void for_each_block(const Visit& visit) const {
    auto* const output = static_cast<std::byte*>(call_.output);
    if (call_.collective == schedule::Collective::scatter)
      return visit(call_.root, std::span(output, block_));
    std::size_t offset = own_output_;
    for (Rank i = 0, sender = rank_; i < ranks_; ++i) {
      visit(sender, std::span(output + offset, expected_from(sender)));
      offset += expected_from(sender);
      if (++sender == ranks_) sender = 0, offset = 0;
    }
  }

 private:
  bool is_uneven() const { return call_.collective == schedule::Collective::alltoallv; }

  std::size_t sent_to(Rank rank) const {
    return is_uneven() ? call_.sent_counts[static_cast<std::size_t>(rank)] * call_.element_bytes() : block_;
  }

  std::size_t expected_from(Rank rank) const {
    return is_uneven() ? call_.expected_counts[static_cast<std::size_t>(rank)] * call_.element_bytes()
                       : block_;
  }

  /// The place of the block for `receiver` among those of a sender's stream.
  Rank place_of(Rank sender, Rank receiver) const {
    return receiver - sender - 1 + (receiver < sender ? ranks_ : 0);
  }

  std::size_t start_of(Rank sender, Rank place) const;
  std::uint64_t checksum() const;
  std::size_t table_bytes() const;

  const Call& call_;
  Rank rank_;
  Rank ranks_;
  std::size_t block_;                ///< the size of every block, if they are equal
  std::size_t own_input_ = 0;        ///< the offset of this rank's own block in its input
  std::size_t own_output_ = 0;       ///< the same in its output
  std::size_t length_ = 0;           ///< of this rank's stream
  std::size_t announced_bytes_ = 0;  ///< the longest stream that is a part of an announcement
  std::span<ArrivalSlot* const> slots_;
};

}  // namespace tutti::collectives::shm
