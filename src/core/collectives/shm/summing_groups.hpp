#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "collectives/shm/chunking.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives::shm {

/// Divides the work of a reduction on a large node, so that little data moves between its caches.
///
/// The ranks form groups of 2^k consecutive ranks, all of the same size. These are subtrees of the canonical
/// order, so the size never changes a result. A chunk has a *slice* for each member of a group, who adds that
/// slice over the group. Each slice is then cut into *pieces*. The owner of a piece adds the partial sums of
/// all groups, and every rank copies the result.
///
/// With 16 groups of 8 ranks, 30 times the message crosses the caches, instead of 135 times.
class SummingGroups {
 public:
  /// The size of the groups for ranks with these caches, or 1 if groups would not pay.
  static Rank size_for(std::span<const std::int32_t> caches);

  SummingGroups(Rank ranks, Rank size)
      : size_(size), count_(ranks / size), pieces_((count_ + size - 1) / size) {}

  Rank size() const { return size_; }

  Rank count() const { return count_; }

  Rank first_of(Rank rank) const { return rank - rank % size_; }

  /// Whether two ranks add the same slice, each for its own group.
  bool have_same_slice(Rank a, Rank b) const { return a % size_ == b % size_; }

  /// The most elements of a chunk that leave room in a staging buffer for the partial sums of a slice.
  std::size_t chunk_elements(std::size_t buffer_bytes, std::size_t element_bytes,
                             std::size_t sum_bytes) const;

  /// The range of a chunk of `elements` that a rank adds for its group.
  Part slice(Rank rank, std::size_t elements) const { return slice_of(elements, rank % size_, size_); }

  /// The range of a chunk that a rank adds over all groups. It is a part of its slice, and for most ranks
  /// empty. The owners change with each chunk, and are spread over the groups.
  Part piece(Rank rank, std::uint64_t chunk, std::size_t elements) const;

 private:
  Rank size_;
  Rank count_;
  Rank pieces_;  ///< of a slice; an owner then reads no more for its piece than for its slice
};

}  // namespace tutti::collectives::shm
