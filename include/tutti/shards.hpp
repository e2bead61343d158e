#pragma once

#include <algorithm>
#include <cstddef>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "tutti/error.hpp"
#include "tutti/export.hpp"
#include "tutti/types.hpp"

/// Deterministic sums that do not depend on the number of ranks. The work is split into a fixed number of
/// shards, such as the micro-batches of a batch. Each rank computes its shards in order and adds their
/// results to a ShardSum. An allreduce then combines the sums of all ranks:
///
///     const tutti::Shards own = tutti::shards_of_rank(16, world.rank(), world.size());
///     tutti::ShardSum<double> sum(own.count());
///     for (std::size_t shard = own.first; shard < own.last; ++shard) {
///       compute(shard, values);
///       sum.add(values);
///     }
///     world.allreduce(values, tutti::Op::sum, {.order = tutti::Order::canonical});
///
/// The total is bit-identical on any number of ranks, provided that each shard's result is.
namespace tutti {

/// One rank's shards: the half-open range [first, last).
struct Shards {
  std::size_t first = 0;
  std::size_t last = 0;

  std::size_t count() const { return last - first; }
};

/// Returns a rank's shards. They are divided evenly if the number of ranks is a power of two. Otherwise some
/// ranks get twice as many as others: 3 ranks get 4, 4 and 8 of 16 shards.
///
/// Throws InvalidArgument unless `shards` is a power of two, and at least the number of ranks.
TUTTI_API Shards shards_of_rank(std::size_t shards, Rank rank, Rank ranks);

/// Adds the results of a rank's shards in canonical order.
template <class T>
class ShardSum {
 public:
  /// `shards` is the number of shards of this rank: a power of two.
  explicit ShardSum(std::size_t shards) : shards_(shards) {}

  /// Adds the next shard's result. For the last shard, overwrites `values` with the total, starts a new sum
  /// and returns true. Otherwise returns false and leaves `values` unspecified. Throws InvalidArgument if the
  /// results within one sum differ in size.
  bool add(std::span<T> values) {
    if (count_ == 0) size_ = values.size();
    if (values.size() != size_)
      throw InvalidArgument("ShardSum::add: shard " + std::to_string(count_) + " has " +
                            std::to_string(values.size()) + " elements, but the first one had " +
                            std::to_string(size_));
    // Partial sum i consists of 2^i shards. Like the digits of a binary counter, equal ones are combined.
    std::size_t i = 0;
    for (; (count_ >> i & 1U) != 0; ++i)
      std::transform(partial_sums_[i].begin(), partial_sums_[i].end(), values.begin(), values.begin(),
                     std::plus<>());
    if (++count_ == shards_) {
      count_ = 0;
      return true;
    }
    if (i == partial_sums_.size()) partial_sums_.emplace_back();
    partial_sums_[i].assign(values.begin(), values.end());
    return false;
  }

  /// Number of shards in the current sum.
  std::size_t count() const { return count_; }

 private:
  std::size_t shards_;
  std::size_t count_ = 0;
  std::size_t size_ = 0;  ///< elements of each result in the current sum
  std::vector<std::vector<T>> partial_sums_;
};

}  // namespace tutti
