// Allgather and reduce_scatter in levels. A part has a piece of the block of every rank; see Pieces.
//
// Each block travels on one rail: on each inner level, one owner of its group *carries* it. If a group has
// only owners, each carries its own blocks. Otherwise an allgather within the group moves blocks between the
// units and their carriers. The blocks that a rank has at a time are its *bundle*.
//
// | collective     | down               | along the rail | up                   |
// |----------------|--------------------|----------------|----------------------|
// | allgather      | bundle to carriers | allgather      | allgather            |
// | reduce_scatter | reduce-scatter     | reduce-scatter | bundle from carriers |
//
// Part::whole has the blocks in the order of HierarchicalBackend::block_order(), so that every share and
// every bundle is contiguous.
#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <tuple>
#include <utility>

#include "collectives/backend_context.hpp"
#include "collectives/hierarchical/task.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {

using schedule::Collective;

namespace {

/// The owner in a rank's group that carries its block. Each one carries those of consecutive units.
std::size_t carrier_of(const Grouping& level, Rank rank) {
  return level.index(rank) * level.owners / level.size_around(rank);
}

/// Returns the share that carries a rank's block. If `levels` is below the top level, returns the first share
/// of the range that contains it.
std::size_t share_of_block(const Topology& topology, Rank rank, std::size_t levels) {
  std::size_t share = 0;
  for (std::size_t level = 0; level < levels; ++level)
    share += carrier_of(topology.inner[level], rank) * topology.shares(level + 1);
  return share;
}

std::size_t sum_before(std::span<const std::size_t> counts, std::size_t index) {
  const auto before = counts.first(index);
  return std::accumulate(before.begin(), before.end(), std::size_t{0});
}

/// Cuts the block of each rank into a piece for each part. Usually these are equal.
///
/// A fixed-order reduce_scatter uses the direct algorithm, in which each top-level group receives its blocks
/// from all others. That overloads the link of a top-level group with much data. So the *common* parts cap
/// each top-level group's data, and the excess goes into extra parts. On the rails, an extra part is a reduce
/// to that top-level group, which spreads the traffic over all links.
class Pieces {
 public:
  Pieces(const HierarchicalBackend& hierarchy, const Call& call)
      : topology_(hierarchy.topology()), parts_(hierarchy.parts_of(call)), common_parts_(parts_) {
    if (call.collective == Collective::allgather || message_bytes(call, topology_.ranks()) < large_call_bytes)
      return;
    std::vector<double> sizes(static_cast<std::size_t>(topology_.top_groups()));
    for (Rank rank = 0; rank < topology_.ranks(); ++rank)
      sizes[static_cast<std::size_t>(topology_.top_group_of(rank))] +=
          static_cast<double>(call.block_count(rank));
    const double total = std::accumulate(sizes.begin(), sizes.end(), 0.0);
    const double limit = common_size(sizes);
    for (const double size : sizes) {
      const double excess = std::max(size - limit, 0.0);
      const auto own_parts =
          static_cast<std::size_t>(std::ceil(excess * static_cast<double>(common_parts_) / total));
      top_groups_.push_back(
          {.common_fraction = excess > 0 ? limit / size : 1, .own_parts = {parts_, parts_ + own_parts}});
      parts_ += own_parts;
    }
  }

  std::size_t parts() const { return parts_; }

  /// Whether a part is a common part of a large reduce_scatter.
  bool is_capped(std::size_t part) const { return !top_groups_.empty() && part < common_parts_; }

  /// The elements of a rank's block, which has `count` of them, that belong to a part.
  base::Range of(std::size_t part, Rank rank, std::size_t count) const {
    if (top_groups_.empty()) return base::part_of(count, part, parts_);
    const auto& [common_fraction, own_parts] =
        top_groups_[static_cast<std::size_t>(topology_.top_group_of(rank))];
    const auto common_count = static_cast<std::size_t>(static_cast<double>(count) * common_fraction);
    if (part < common_parts_) return base::part_of(common_count, part, common_parts_);
    if (part < own_parts.first || part >= own_parts.last) return {};
    const base::Range rest = base::part_of(count - common_count, part - own_parts.first, own_parts.size());
    return {common_count + rest.first, common_count + rest.last};
  }

 private:
  /// Returns the largest number of elements that a top-level group may have in the common parts. More parts
  /// cost more messages, so some bytes above the minimum are accepted.
  static double common_size(std::vector<double> sizes) {
    constexpr double max_excess = 1.15;
    std::ranges::sort(sizes, std::greater());
    const double minimum = std::accumulate(sizes.begin(), sizes.end(), 0.0) - sizes.back();
    double of_larger = 0;  // the elements of the top-level groups before the i-th
    std::size_t i = 0;
    // With the cap at sizes[i], a top-level group receives that many elements from each peer, plus the excess
    // of all larger top-level groups.
    while (static_cast<double>(sizes.size() - 1 - i) * sizes[i] + of_larger > max_excess * minimum)
      of_larger += sizes[i++];
    return sizes[i];
  }

  struct TopGroup {
    double common_fraction = 1;  ///< of each of its blocks
    base::Range own_parts;
  };

  const Topology& topology_;
  std::size_t parts_;
  std::size_t common_parts_;
  std::vector<TopGroup> top_groups_;  ///< empty if all pieces are equal
};

class BlocksTask final : public HierarchicalTask {
 public:
  BlocksTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence, Pieces pieces)
      : HierarchicalTask(hierarchy, call, sequence, pieces.parts()),
        order_(hierarchy.block_order()),
        pieces_(std::move(pieces)),
        gathers_(call.collective == Collective::allgather),
        element_(call.element_bytes()) {
    for (Rank each = 0; each < topology().ranks(); ++each)
      starts_.push_back(starts_.back() + call.block_count(each));
  }

 private:
  /// The elements of a rank's block that belong to a part.
  base::Range piece(const Part& part, Rank of) const {
    return pieces_.of(part.index, of, call_.block_count(of));
  }

  /// Calls visit(offset, place, bytes) for each piece: its offset in bytes in the caller's buffer of all
  /// blocks, and its place in Part::whole.
  template <class Visit>
  void each_piece(const Part& part, const Visit& visit) const {
    std::byte* place = part.whole;
    for (const Rank each : order_) {
      const base::Range range = piece(part, each);
      visit((starts_[static_cast<std::size_t>(each)] + range.first) * element_, place,
            range.size() * element_);
      place += range.size() * element_;
    }
  }

  void begin(Part& part) override {
    part.bounds.assign(topology().shares() + 1, 0);
    for (const Rank each : order_)
      part.bounds[share_of_block(topology(), each, top()) + 1] += piece(part, each).size();
    std::partial_sum(part.bounds.begin(), part.bounds.end(), part.bounds.begin());
    part.whole = allocate(part, part.count() * element_);
    const auto* const input = static_cast<const std::byte*>(call_.input);
    part.data = gathers_ ? input + piece(part, rank()).first * element_ : part.whole;
    if (gathers_) return;
    each_piece(part, [&](std::size_t offset, std::byte* place, std::size_t bytes) {
      simd::copy(place, input + offset, bytes);
    });
  }

  std::unique_ptr<Operation> down(Part& part, std::size_t level, BackendContext& ranks) override {
    return gathers_ ? move_bundles(part, level, ranks) : add_to_owners(part, level, ranks);
  }

  std::unique_ptr<Operation> along_rail(Part& part, BackendContext& ranks) override {
    if (skips(part, top())) return nullptr;
    const std::size_t share = topology().first_share(rank(), top());
    std::vector<std::size_t> counts(static_cast<std::size_t>(ranks.size()));
    for (const Rank each : order_) {
      if (share_of_block(topology(), each, top()) == share)
        counts[static_cast<std::size_t>(topology().top_group_of(each))] += piece(part, each).size();
    }
    const auto own = static_cast<std::size_t>(ranks.rank());
    Call call = call_on(top(), call_.collective);
    if (gathers_) {
      if (needs_ring(call, counts)) call.algorithm = parse_choice(Collective::allgather, "ring");
      call.output = place_on(part, top());
      simd::copy(place_on(part, top()) + sum_before(counts, own) * element_, part.data,
                 counts[own] * element_);
    } else {
      std::byte* const bundle = allocate(part, counts[own] * element_);
      call.input = std::exchange(part.data, bundle);
      call.output = bundle;
      // The cap assumes the direct algorithm on all rails. With counts, a rail might select a ring or a
      // reduce.
      if (!call_.counts.empty() && pieces_.is_capped(part.index) && part.count() > 0) {
        call.algorithm = parse_choice(Collective::reduce_scatter, "direct");
        call.counts = counts;
        call.count = sum_before(counts, counts.size());
        return ranks.make(call);
      }
    }
    return start_by_blocks(call, counts, ranks);
  }

  /// Rails select algorithms independently, so in an allgatherv their hot spots can coincide on one link.
  /// With few top-level groups, that breaks the `bytes` guarantee. A ring loads all links evenly, whatever
  /// the counts. If only one top-level group has data, the call becomes a broadcast instead.
  bool needs_ring(const Call& on_rail, std::span<const std::size_t> counts) const {
    constexpr std::size_t few_top_groups = 6;
    return !call_.counts.empty() && on_rail.link_use.is_of_large_call && counts.size() <= few_top_groups &&
           std::ranges::max(counts) < sum_before(counts, counts.size());
  }

  std::unique_ptr<Operation> up(Part& part, std::size_t level, BackendContext& ranks) override {
    return gathers_ ? gather_from_owners(part, level, ranks) : move_bundles(part, level, ranks);
  }

  /// Moves bundles from the units of a group to their carriers, or for a reduce_scatter the other way.
  std::unique_ptr<Operation> move_bundles(Part& part, std::size_t level, BackendContext& ranks) {
    const Grouping& grouping = topology().inner[level];
    if (grouping.size_around(rank()) == grouping.owners) return nullptr;
    const std::size_t share = topology().first_share(rank(), level);
    std::vector<std::size_t> of_units(grouping.size_around(rank()));
    std::vector<std::size_t> of_carriers(of_units.size());
    for (const Rank each : order_) {
      if (grouping.group(each) != grouping.group(rank()) || share_of_block(topology(), each, level) != share)
        continue;
      of_units[grouping.index(each)] += piece(part, each).size();
      of_carriers[carrier_of(grouping, each)] += piece(part, each).size();
    }
    const std::vector<std::size_t>& before = gathers_ ? of_units : of_carriers;
    const std::vector<std::size_t>& after = gathers_ ? of_carriers : of_units;
    const std::size_t own = grouping.index(rank());
    std::byte* const all = allocate(part, sum_before(before, before.size()) * element_);
    simd::copy(all + sum_before(before, own) * element_, part.data, before[own] * element_);
    part.data = all + sum_before(after, own) * element_;
    Call call = call_on(level, Collective::allgather);
    call.output = all;
    return start_by_blocks(call, before, ranks);
  }

  void finish(Part& part) override {
    auto* const output = static_cast<std::byte*>(call_.output);
    const base::Range own = piece(part, rank());
    if (!gathers_) return simd::copy(output + own.first * element_, part.data, own.size() * element_);
    each_piece(part, [&](std::size_t offset, const std::byte* place, std::size_t bytes) {
      simd::copy(output + offset, place, bytes);
    });
  }

  const std::vector<Rank>& order_;
  Pieces pieces_;
  bool gathers_;
  std::size_t element_;                 ///< bytes of an element
  std::vector<std::size_t> starts_{0};  ///< the first element of each rank's block
};

}  // namespace

std::vector<Rank> order_of_blocks(const Topology& topology) {
  std::vector<Rank> ranks = all_ranks(topology.ranks());
  std::ranges::stable_sort(ranks, {}, [&](Rank rank) {
    return std::tuple(share_of_block(topology, rank, topology.inner.size()), topology.top_group_of(rank),
                      topology.node_of[static_cast<std::size_t>(rank)]);
  });
  return ranks;
}

std::unique_ptr<Task> make_blocks_task(HierarchicalBackend& hierarchy, const Call& call,
                                       std::uint32_t sequence) {
  return std::make_unique<BlocksTask>(hierarchy, call, sequence, Pieces(hierarchy, call));
}

}  // namespace tutti::collectives
