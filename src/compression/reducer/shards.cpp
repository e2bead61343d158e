#include "tutti/shards.hpp"

#include <bit>
#include <utility>

#include "base/canonical.hpp"
#include "base/error.hpp"

namespace tutti {

Shards shards_of_rank(std::size_t shards, Rank rank, Rank ranks) {
  base::require(rank >= 0 && rank < ranks, "shards_of_rank: there is no rank {} among {} ranks", rank, ranks);
  base::require(std::has_single_bit(shards), "{} shards: expected a power of two, such as 16", shards);
  base::require(std::cmp_greater_equal(shards, ranks),
                "{} shards for {} ranks: each rank needs at least one; use more shards or fewer ranks",
                shards, ranks);
  // The canonical tree has equal leaves. One leaf belongs to one rank, or half of it to each of two.
  const auto all = static_cast<std::uint32_t>(ranks);
  const std::uint32_t leaves = base::canonical_leaves(all);
  const auto number = static_cast<std::uint32_t>(rank);
  const bool has_half = number < 2 * (all - leaves);
  const std::size_t count = shards / leaves / (has_half ? 2 : 1);
  const std::size_t first = has_half ? number * count : (number - (all - leaves)) * count;
  return {first, first + count};
}

}  // namespace tutti
