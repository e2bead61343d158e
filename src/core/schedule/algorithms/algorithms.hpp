#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#include "schedule/schedule.hpp"

/// The definitions of all algorithms, and functions that several of them use. Each .cpp file gives the
/// properties of its algorithm and an example. table.cpp lists them.
namespace tutti::schedule::algorithm {

extern const Algorithm ring_allreduce;
extern const Algorithm ring_reduce_scatter;
extern const Algorithm ring_allgather;
extern const Algorithm recursive_doubling_allreduce;
extern const Algorithm halving_doubling_allreduce;
extern const Algorithm double_tree_allreduce;
extern const Algorithm direct_allreduce;
extern const Algorithm one_shot_allreduce;
extern const Algorithm direct_reduce_scatter;
extern const Algorithm direct_allgather;
extern const Algorithm direct_reduce;
extern const Algorithm bruck_allgather;
extern const Algorithm bruck_alltoall;
extern const Algorithm pairwise_alltoall;
extern const Algorithm binomial_broadcast;
extern const Algorithm scatter_allgather_broadcast;
extern const Algorithm binomial_reduce;
extern const Algorithm reduce_scatter_gather_reduce;

/// Block r belongs to rank r.
inline std::uint32_t block_per_rank(Shape shape) {
  return static_cast<std::uint32_t>(shape.ranks);
}

/// (rank + offset) modulo the rank count. The offset may be negative.
inline Rank shifted_rank(Shape shape, Rank rank, std::int64_t offset) {
  const std::int64_t p = shape.ranks;
  return static_cast<Rank>(((rank + offset) % p + p) % p);
}

/// Block i belongs to non_root(i). A single rank has one block.
inline std::uint32_t block_per_non_root(Shape shape) {
  return static_cast<std::uint32_t>(std::max(shape.ranks - 1, 1));
}

/// The ranks other than the root, numbered from the one after it.
inline Rank non_root(Shape shape, Rank index) {
  return shifted_rank(shape, shape.root, index + 1);
}

inline Rank index_among_non_roots(Shape shape) {
  return shifted_rank(shape, shape.rank, -std::int64_t{shape.root} - 1);
}

inline Block block_of(Rank rank) {
  return {static_cast<std::uint32_t>(rank), static_cast<std::uint32_t>(rank) + 1};
}

/// Reduces any rank count to a power of two, as the canonical order requires. The first pairs of neighboring
/// ranks are folded. Unless an algorithm divides the work, the even rank of a pair works for both. Folded
/// pairs and single ranks are the leaves of a binary tree. For example, 5 ranks have the leaves (0, 1), 2, 3
/// and 4.
struct FoldedRanks {
  std::uint32_t leaves;  ///< the largest power of two that is not above the rank count
  std::uint32_t folded;  ///< number of pairs

  explicit FoldedRanks(Rank ranks)
      : leaves(std::bit_floor(static_cast<std::uint32_t>(ranks))),
        folded(static_cast<std::uint32_t>(ranks) - leaves) {}

  /// Levels of the tree above its leaves.
  std::uint32_t levels() const { return static_cast<std::uint32_t>(std::countr_zero(leaves)); }

  bool in_pair(Rank rank) const { return static_cast<std::uint32_t>(rank) < 2 * folded; }

  /// Whether the neighbor of this rank works for it.
  bool has_proxy(Rank rank) const { return in_pair(rank) && rank % 2 == 1; }

  /// The leaf that a rank belongs to.
  std::uint32_t leaf(Rank rank) const {
    const auto r = static_cast<std::uint32_t>(rank);
    return in_pair(rank) ? r / 2 : r - folded;
  }

  /// The rank that works for a leaf: its lowest one.
  Rank worker(std::uint32_t leaf_index) const {
    return static_cast<Rank>(leaf_index < folded ? 2 * leaf_index : leaf_index + folded);
  }
};

}  // namespace tutti::schedule::algorithm
