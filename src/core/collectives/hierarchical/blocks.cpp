// Allgather and reduce_scatter in levels. A part has a piece of the block of every rank.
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

/// The first share that a rank's block may take after so many inner levels. After all, it is the one that it
/// takes.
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

class BlocksTask final : public HierarchicalTask {
 public:
  BlocksTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence)
      : HierarchicalTask(hierarchy, call, sequence, hierarchy.parts_of(call)),
        order_(hierarchy.block_order()),
        pieces_(hierarchy.parts_of(call)),
        gathers_(call.collective == Collective::allgather),
        element_(call.element_bytes()) {
    for (Rank each = 0; each < topology().ranks(); ++each)
      starts_.push_back(starts_.back() + call.block_count(each));
  }

 private:
  /// The elements of a rank's block that belong to a part.
  base::Range piece(const Part& part, Rank of) const {
    return base::part_of(call_.block_count(of), part.index, pieces_);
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
        counts[static_cast<std::size_t>(topology().member_of(each))] += piece(part, each).size();
    }
    const auto own = static_cast<std::size_t>(ranks.rank());
    Call call = call_on(top(), call_.collective);
    if (gathers_) {
      call.output = place_on(part, top());
      simd::copy(place_on(part, top()) + sum_before(counts, own) * element_, part.data,
                 counts[own] * element_);
    } else {
      std::byte* const bundle = allocate(part, counts[own] * element_);
      call.input = std::exchange(part.data, bundle);
      call.output = bundle;
    }
    return start_by_blocks(call, counts, ranks);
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
  std::size_t pieces_;  ///< of each block
  bool gathers_;
  std::size_t element_;                 ///< bytes of an element
  std::vector<std::size_t> starts_{0};  ///< the first element of each rank's block
};

}  // namespace

std::vector<Rank> order_of_blocks(const Topology& topology) {
  std::vector<Rank> ranks = level_of_all(topology.ranks(), 0).ranks;
  std::ranges::stable_sort(ranks, {}, [&](Rank rank) {
    return std::tuple(share_of_block(topology, rank, topology.inner.size()), topology.member_of(rank),
                      topology.node_of[static_cast<std::size_t>(rank)]);
  });
  return ranks;
}

std::unique_ptr<Task> make_blocks_task(HierarchicalBackend& hierarchy, const Call& call,
                                       std::uint32_t sequence) {
  return std::make_unique<BlocksTask>(hierarchy, call, sequence);
}

}  // namespace tutti::collectives
