// A rank belongs to a chain of ever larger groups: its node, its site, and all ranks. Each group consists of
// units, which are the groups before it in the chain, or else single ranks. The partial result of a group is
// divided into slices, each with one owner. Each of these steps is a round of messages:
//
// 1. For each group, the smallest first: the owners of every unit send their slices to the owners of the
//    group, which combine the units in the canonical tree, and never swap two operands.
// 2. In an allreduce, the result takes the same way back. Otherwise its owners send it to the ranks that get
//    it, which mostly are the owners themselves.
//
// Invariants:
// - Each element leaves a unit at most once in step 1, and enters it at most once in step 2.
// - Both ends of a connection post their messages by round, and then by position, so one channel is enough.
// - Only step 2 writes the output. By then the input has been sent, and all signatures have matched.
#include "collectives/p2p/direct_reduction.hpp"

#include <algorithm>
#include <functional>
#include <optional>
#include <utility>
#include <vector>

#include "base/bits.hpp"
#include "base/canonical.hpp"
#include "base/range.hpp"
#include "collectives/agreement.hpp"
#include "collectives/aligned_bytes.hpp"
#include "collectives/messages.hpp"
#include "simd/simd.hpp"
#include "tutti/custom_op.hpp"
#include "tutti/error.hpp"

namespace tutti::collectives {
namespace {

using schedule::Collective;

/// A node or site uses fewer owners rather than shorter slices.
constexpr std::size_t min_slice_bytes = efficient_message_bytes;

/// The ranks of each unit of a group, in the order in which the units are combined.
using Units = std::vector<std::vector<Rank>>;

struct OwnedSlice {
  Rank owner = 0;
  base::Range elements;
};

/// Slices that cover the buffer, in ascending order.
using Slices = std::vector<OwnedSlice>;

std::vector<Rank> ranks_of(std::span<const std::vector<Rank>> units) {
  std::vector<Rank> ranks;
  for (const std::vector<Rank>& unit : units) ranks.insert(ranks.end(), unit.begin(), unit.end());
  return ranks;
}

bool has_rank(const std::vector<Rank>& ranks, Rank rank) {
  return std::ranges::find(ranks, rank) != ranks.end();
}

/// Returns the chain of groups of a rank. If operands must stay in the order of the ranks, only consecutive
/// ranks of a node or site form a group.
std::vector<Units> groups_of(Rank own, Rank ranks, std::span<const Grouping> levels, bool keeps_rank_order) {
  std::vector<Units> chain;
  Units units;
  for (Rank rank = 0; rank < ranks; ++rank) units.push_back({rank});
  for (const Grouping& level : levels) {
    std::vector<Units> groups;
    for (std::vector<Rank>& unit : units) {
      std::size_t group = level.group(unit.front());
      if (keeps_rank_order) {
        const bool continues = unit.front() > 0 && level.group(unit.front() - 1) == group;
        group = groups.size() - (continues ? 1 : 0);
      }
      if (group == groups.size()) groups.emplace_back();
      groups[group].push_back(std::move(unit));
    }
    units.clear();
    for (Units& group : groups) {
      units.push_back(ranks_of(group));
      if (group.size() > 1 && has_rank(units.back(), own)) chain.push_back(std::move(group));
    }
  }
  chain.push_back(std::move(units));
  return chain;
}

/// Appends a group to a chain as nested groups of few units, so that a single owner gets O(log p) messages.
/// Aligned runs of leaves are subtrees of the canonical tree, so the result stays the same.
void append_as_tree(std::vector<Units>& chain, std::span<const std::vector<Rank>> units, Rank own) {
  constexpr std::uint32_t radix = 4;
  const auto size = static_cast<std::uint32_t>(units.size());
  if (size <= 2 * radix) return chain.push_back(Units(units.begin(), units.end()));
  const std::uint32_t leaves = base::canonical_leaves(size) / radix;
  Units subtrees;
  for (std::uint32_t i = 0; i < radix; ++i) {
    const std::uint32_t first = base::canonical_leaf_begin(size, i * leaves);
    const auto subtree = units.subspan(first, base::canonical_leaf_begin(size, (i + 1) * leaves) - first);
    subtrees.push_back(ranks_of(subtree));
    if (has_rank(subtrees.back(), own)) append_as_tree(chain, subtree, own);
  }
  chain.push_back(std::move(subtrees));
}

/// Combines arrays of `count` elements, and leaves the result in the first. It may overwrite the others.
using CombineArrays = std::function<void(std::span<const AlignedBytes> arrays, std::size_t count)>;

CombineArrays with_custom_op(const CustomOp& op) {
  return [combine = op.combine](std::span<const AlignedBytes> arrays, std::size_t count) {
    try {
      base::canonical_sum(
          static_cast<std::uint32_t>(arrays.size()), [&](std::uint32_t i) { return arrays[i].data(); },
          [&](std::byte* left, const std::byte* right) {
            combine(left, right, count);
            return left;
          });
    } catch (const std::exception&) {
      throw;
    } catch (...) {  // TaskOperation would not tell the other ranks
      throw Error("the function of the custom op has thrown an object that is no std::exception");
    }
  };
}

/// The arrays must be those of all ranks, because the result is divided and rounded.
CombineArrays with_built_in_op(const Call& call) {
  return [call](std::span<const AlignedBytes> arrays, std::size_t count) {
    const DType type = call.prescale == 1.0 ? call.type : simd::accumulator(call.type, call.op);
    std::vector<AlignedBytes> scaled;
    std::vector<const void*> sources;
    for (const AlignedBytes& array : arrays) {
      std::byte* source = array.data();
      if (call.prescale != 1.0) {
        source = scaled.emplace_back(count * size_of(type)).data();
        simd::scale(call.type, call.op, {source, type}, {array.data(), call.type}, count, call.prescale);
      }
      sources.push_back(source);
    }
    simd::reduce_many(call.op, call.type, {arrays.front().data(), call.type}, sources, type, count,
                      call.divisor(arrays.size()));
  };
}

class DirectReduction final : public Task {
 public:
  DirectReduction(BackendContext& communicator, const Call& call, std::uint32_t sequence)
      : communicator_(communicator),
        sequence_(sequence),
        rank_(communicator.rank()),
        element_bytes_(call.custom_op != nullptr ? call.custom_op->element_bytes : call.element_bytes()),
        count_(call.input_count(rank_, communicator.size()) * call.element_bytes() / element_bytes_),
        output_(static_cast<std::byte*>(call.output)),
        combine_(call.custom_op != nullptr ? with_custom_op(*call.custom_op) : with_built_in_op(call)),
        blocks_(blocks_of(call)),
        held_{{{0, count_}, static_cast<const std::byte*>(call.input), nullptr}} {
    const Topology& topology = communicator.topology();
    const bool keeps_rank_order = call.custom_op != nullptr && !call.custom_op->is_commutative;
    std::span<const Grouping> levels = topology.inner;
    if (call.order == Order::canonical && !topology.canonical) levels = {};
    groups_ = groups_of(rank_, communicator.size(), levels, keeps_rank_order);
    // In a short call of many nodes, the slices between all pairs would consist mostly of headers.
    const std::size_t for_all_pairs =
        std::min<std::size_t>(groups_.back().size() * (min_slice_bytes / 8), large_call_bytes - 1);
    if (count_ * element_bytes_ > std::max(min_slice_bytes, for_all_pairs)) {
      result_ = blocks_.empty() ? equal_shares() : balanced_blocks();
      return;
    }
    for (const Units& group : std::exchange(groups_, {})) append_as_tree(groups_, group, rank_);
    result_ = {{call.root, {0, count_}}};
  }

  Status advance() override {
    if (!sends_) start_round();
    bool progressed = advance_messages();
    while (sends_->complete() && receives_->complete()) {
      end_round();
      if (++round_ == rounds()) return Status::complete;
      start_round();
      advance_messages();
      progressed = true;
    }
    return progressed ? Status::progressed : Status::waiting;
  }

  /// No rank may return while the function can still throw on another.
  bool has_checked_peers() const override { return round_ >= groups_.size(); }

  double fraction_done() const override {
    return (static_cast<double>(round_) + (receives_ ? receives_->fraction_done() : 0)) /
           static_cast<double>(rounds());
  }

  std::string waiting_for() const override {
    if (!sends_ || !receives_) return "has not started";
    return "waits for " + (receives_->complete() ? sends_ : receives_)->awaited_peer();
  }

  void cancel(const std::string& /*reason*/) noexcept override {
    receives_.reset();
    sends_.reset();
  }

 private:
  /// A slice of this rank.
  struct Held {
    base::Range elements;
    const std::byte* data;
    /// The contribution of each unit, of which the first becomes `data`. Null in the caller's buffers.
    std::shared_ptr<std::vector<AlignedBytes>> arrays;
  };

  std::size_t rounds() const { return groups_.size() + (blocks_.empty() ? groups_.size() : 1); }

  /// Returns the elements that each rank gets, by rank. Empty for an allreduce.
  Slices blocks_of(const Call& call) const {
    Slices blocks;
    if (call.collective == Collective::allreduce) return blocks;
    std::size_t first = 0;
    for (Rank rank = 0; rank < communicator_.size(); ++rank) {
      const bool has_block = call.collective == Collective::reduce_scatter || rank == call.root;
      const std::size_t count =
          has_block ? call.block_count(rank) * call.element_bytes() / element_bytes_ : 0;
      blocks.push_back({rank, {first, first + count}});
      first += count;
    }
    return blocks;
  }

  /// Divides elements evenly among the first of these ranks, and appends the slices.
  void divide(base::Range elements, const std::vector<Rank>& ranks, Slices& slices) const {
    const std::size_t owners =
        std::clamp<std::size_t>(elements.size() * element_bytes_ / min_slice_bytes, 1, ranks.size());
    for (std::size_t i = 0; i < owners; ++i) {
      const base::Range part = base::part_of(elements.size(), i, owners);
      slices.push_back({ranks[i], {elements.first + part.first, elements.first + part.last}});
    }
  }

  Slices slices_of_unit(const std::vector<Rank>& ranks) const {
    Slices slices;
    divide({0, count_}, ranks, slices);
    return slices;
  }

  Slices slices_of_group(std::size_t group) const {
    return group + 1 == groups_.size() ? result_ : slices_of_unit(ranks_of(groups_[group]));
  }

  /// Gives all top-level groups equal shares of the result, whatever their sizes.
  Slices equal_shares() const {
    const Units& units = groups_.back();
    Slices slices;
    for (std::size_t i = 0; i < units.size(); ++i)
      divide(base::part_of(count_, i, units.size()), units[i], slices);
    return slices;
  }

  /// Makes each rank the owner of its block, as far as the link of its top-level group allows.
  ///
  /// Some link must carry `minimum` elements: all but those of the group that gets the fewest. Among k
  /// groups, one that gets b elements and owns x of them receives (k - 1) x + (b - x). So a group with a
  /// large b owns less, and the groups with a small b own the rest, up to minimum / (k - 1) each. They always
  /// have room.
  Slices balanced_blocks() const {
    const Units& units = groups_.back();
    const std::size_t k = units.size();
    if (k <= 2) return blocks_;
    std::vector<std::size_t> unit_of(blocks_.size());
    std::vector<std::size_t> kept(k);
    for (std::size_t i = 0; i < k; ++i) {
      for (const Rank rank : units[i]) {
        unit_of[static_cast<std::size_t>(rank)] = i;
        kept[i] += blocks_[static_cast<std::size_t>(rank)].elements.size();
      }
    }
    const std::size_t minimum = count_ - std::ranges::min(kept);
    const std::size_t limit = base::ceil_div(minimum, k - 1);
    std::vector<std::size_t> room(k);
    for (std::size_t i = 0; i < k; ++i) {
      if (kept[i] > limit)
        kept[i] = base::ceil_div(minimum - kept[i], k - 2);
      else
        room[i] = limit - kept[i];
    }
    Slices slices;
    std::size_t helper = 0;
    for (const OwnedSlice& block : blocks_) {
      base::Range rest = block.elements;
      const auto take = [&rest](std::size_t& budget) {
        const std::size_t count = std::min(budget, rest.size());
        budget -= count;
        rest.first += count;
        return base::Range{rest.first - count, rest.first};
      };
      slices.push_back({block.owner, take(kept[unit_of[static_cast<std::size_t>(block.owner)]])});
      while (rest.size() > 0) {
        while (room.at(helper) == 0) ++helper;
        divide(take(room[helper]), units[helper], slices);
      }
    }
    return slices;
  }

  void start_round() {
    const std::size_t longest = communicator_.runtime().options.message_bytes;
    sends_.emplace(communicator_.detector(), sequence_, std::uint8_t{0}, longest);
    receives_.emplace(communicator_.detector(), sequence_, std::uint8_t{0}, longest);
    for (const Held& held : held_) sends_->keep_alive(held.arrays);
    if (round_ < groups_.size()) return collect_contributions(round_);
    if (blocks_.empty()) return hand_back(rounds() - 1 - round_);
    receive(blocks_[static_cast<std::size_t>(rank_)].elements, output_, result_);
    send(blocks_);
  }

  /// Returns whether a message has completed. A peer may send several slices in a round, but only one receive
  /// from it may be open, so receives are posted in waves.
  bool advance_messages() {
    bool progressed = receives_->advance();
    while (receives_->complete() && !unposted_.empty()) {
      std::vector<bool> is_open(static_cast<std::size_t>(communicator_.size()));
      for (const auto& [peer, place] : std::exchange(unposted_, {})) {
        if (is_open[static_cast<std::size_t>(peer)])
          unposted_.emplace_back(peer, place);
        else
          receives_->receive(peer, place);
        is_open[static_cast<std::size_t>(peer)] = true;
      }
      progressed = receives_->advance() || progressed;
    }
    return sends_->advance() || progressed;
  }

  void end_round() {
    held_ = std::exchange(arriving_, {});
    for (const Held& held : held_) {
      if (!held.arrays) continue;
      combine_(*held.arrays, held.elements.size());
      held.arrays->resize(1);
    }
  }

  void collect_contributions(std::size_t group) {
    const Slices slices = slices_of_group(group);
    for (const auto& [owner, elements] : slices) {
      if (owner != rank_ || elements.size() == 0) continue;
      const auto arrays = std::make_shared<std::vector<AlignedBytes>>();
      receives_->keep_alive(arrays);
      for (const std::vector<Rank>& unit : groups_[group])
        receive(elements, arrays->emplace_back(elements.size() * element_bytes_).data(),
                slices_of_unit(unit));
      arriving_.push_back({elements, arrays->front().data(), arrays});
    }
    send(slices);
  }

  /// Copies the result of an allreduce from the owners of a group to the output of the owners of each unit.
  void hand_back(std::size_t group) {
    for (const std::vector<Rank>& unit : groups_[group]) {
      const Slices slices = slices_of_unit(unit);
      for (const auto& [owner, elements] : slices) {
        if (owner != rank_) continue;
        std::byte* const place = output_ + elements.first * element_bytes_;
        receive(elements, place, slices_of_group(group));
        arriving_.push_back({elements, place, nullptr});
      }
      send(slices);
    }
  }

  /// Returns the bytes of a part of an array that has the elements `all`.
  template <class Byte>
  std::span<Byte> bytes_in(Byte* array, base::Range all, base::Range part) const {
    return {array + (part.first - all.first) * element_bytes_, part.size() * element_bytes_};
  }

  /// Sends what this rank holds to the other owners of these slices.
  void send(const Slices& slices) {
    for (const Held& held : held_) {
      for (const auto& [owner, elements] : slices) {
        const base::Range part = base::overlap_of(held.elements, elements);
        if (owner != rank_ && part.size() > 0) sends_->send(owner, bytes_in(held.data, held.elements, part));
      }
    }
  }

  /// Fills an array with the elements `wanted`, from the owners of these slices.
  void receive(base::Range wanted, std::byte* array, const Slices& slices) {
    for (const auto& [owner, elements] : slices) {
      const base::Range part = base::overlap_of(wanted, elements);
      if (part.size() == 0) continue;
      const std::span<std::byte> place = bytes_in(array, wanted, part);
      if (owner != rank_) {
        unposted_.emplace_back(owner, place);
        continue;
      }
      const Held& held =
          *std::ranges::find_if(held_, [&](const Held& each) { return each.elements.last >= part.last; });
      const std::byte* const own = bytes_in(held.data, held.elements, part).data();
      if (own != place.data()) simd::copy(place.data(), own, place.size());
    }
  }

  BackendContext& communicator_;
  std::uint32_t sequence_;
  Rank rank_;
  std::size_t element_bytes_;
  std::size_t count_;  ///< elements of the input
  std::byte* output_;
  CombineArrays combine_;
  Slices blocks_;  ///< see blocks_of()
  std::vector<Units> groups_;
  Slices result_;  ///< the slices of the last group
  std::size_t round_ = 0;
  std::vector<Held> held_;                                       ///< before this round, in ascending order
  std::vector<Held> arriving_;                                   ///< after this round
  std::vector<std::pair<Rank, std::span<std::byte>>> unposted_;  ///< receives of this round
  std::optional<PeerMessages> sends_;
  std::optional<PeerMessages> receives_;
};

}  // namespace

bool needs_balanced_owners(const Call& call, const Topology& topology) {
  return call.collective == Collective::reduce_scatter && !call.counts.empty() &&
         call.algorithm.algorithm == nullptr && call.bytes() >= large_call_bytes && topology.nodes() > 2 &&
         !topology.has_levels();
}

std::unique_ptr<Task> make_direct_reduction(BackendContext& communicator, const Call& call,
                                            std::uint32_t sequence) {
  std::unique_ptr<Task> task = std::make_unique<DirectReduction>(communicator, call, sequence);
  // The result of an allreduce depends on all ranks, and on every call of the function.
  if (call.collective == Collective::allreduce && call.count > 0) return task;
  return with_agreement(std::move(task), communicator, sequence);
}

}  // namespace tutti::collectives
