#include "collectives/communicator/short_rooted.hpp"

#include <algorithm>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "collectives/tree_exchange.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {
namespace {

using schedule::Collective;

/// The limit for the blocks of all other ranks, if the root has to send or receive them with any method. The
/// tree only delays those that it passes on.
constexpr std::size_t most_needed_bytes = 64 << 10;
/// The limit for the bytes at the root of a broadcast or a reduce, where other methods need fewer.
constexpr std::size_t most_redundant_bytes = 16 << 10;

class ShortRootedTask final : public Task {
 public:
  ShortRootedTask(BackendContext& communicator, const Call& call, std::uint32_t sequence)
      : topology_(communicator.topology()),
        tree_(communicator.call_tree(call.root)),
        call_{.collective = call.collective,
              .input = call.input,
              .output = call.output,
              .count = call.count,
              .type = call.type,
              .op = call.op,
              .root = call.root},
        follows_levels_(!may_ignore_levels(call, topology_)),
        exchange_(std::in_place, communicator, sequence) {
    if (needs_memory()) {
      memory_ = transport::allocate_payload(call.bytes() * (is_broadcast() ? 1 : tree_.ranks));
      exchange_->keep_alive(memory_);
    }
    const auto add_edge = [&](Rank peer, std::span<std::byte> data, bool sends) {
      sends ? exchange_->add_edge(peer, data, {}) : exchange_->add_edge(peer, {}, data);
    };
    for (const CallTree::Child& child : tree_.children)
      add_edge(child.rank, blocks(child.first, child.ranks), !goes_up());
    if (tree_.parent) add_edge(*tree_.parent, blocks(0, tree_.ranks), goes_up());
  }

  Status advance() override {
    if (!std::exchange(has_read_input_, true) && memory_) read_input();
    const bool progressed = exchange_->advance();
    if (!exchange_->complete()) return progressed ? Status::progressed : Status::waiting;
    write_output();
    return Status::complete;
  }

  std::string waiting_for() const override { return exchange_ ? exchange_->waiting_for() : "was cancelled"; }

  void cancel(const std::string& /*reason*/) noexcept override { exchange_.reset(); }

 private:
  bool is_broadcast() const { return call_.collective == Collective::broadcast; }

  bool goes_up() const {
    return call_.collective == Collective::reduce || call_.collective == Collective::gather;
  }

  /// Whether the messages cannot use the caller's buffers. A message may write to the output only if it
  /// vouches for all other ranks, as it does if this rank has no other neighbor in the tree.
  bool needs_memory() const {
    if (tree_.children.empty()) return false;
    if (is_broadcast()) return tree_.parent.has_value();
    return call_.collective == Collective::reduce || topology_.ranks() > 2;
  }

  /// The blocks of some ranks of this rank's subtree. In a broadcast, all of them have the same.
  std::span<std::byte> blocks(std::size_t first, std::size_t ranks) const {
    if (is_broadcast()) return {memory_ ? memory_.get() : output(), call_.bytes()};
    if (memory_) return {memory_.get() + first * call_.bytes(), ranks * call_.bytes()};
    if (tree_.parent) return {goes_up() ? input() : output(), call_.bytes()};
    return {(goes_up() ? output() : input()) + offset_of(first), call_.bytes()};
  }

  /// The cast allows sends and receives to share one type. Nothing writes to the input.
  std::byte* input() const { return static_cast<std::byte*>(const_cast<void*>(call_.input)); }

  std::byte* output() const { return static_cast<std::byte*>(call_.output); }

  /// Where the block at a place of the tree is in the root's input or output.
  std::size_t offset_of(std::size_t place) const {
    return static_cast<std::size_t>(tree_.order[place]) * call_.bytes();
  }

  void copy_block(std::byte* to, const std::byte* from) const {
    if (to != from) simd::copy(to, from, call_.bytes());
  }

  void read_input() {
    if (tree_.parent && goes_up()) copy_block(memory_.get(), input());
    if (tree_.parent || goes_up()) return;
    for (std::size_t place = 1; place < tree_.ranks; ++place)
      copy_block(blocks(place, 1).data(), input() + offset_of(place));
  }

  void write_output() {
    if (is_broadcast()) return copy_block(output(), blocks(0, 1).data());
    if (call_.collective == Collective::scatter)
      return copy_block(output(), tree_.parent ? blocks(0, 1).data() : input() + offset_of(0));
    if (tree_.parent || !goes_up()) return;
    if (call_.collective == Collective::reduce) return reduce();
    for (std::size_t place = 0; place < tree_.ranks; ++place)
      copy_block(output() + offset_of(place), place == 0 ? input() : blocks(place, 1).data());
  }

  void reduce() {
    std::vector<const void*> terms(tree_.ranks);
    for (std::size_t place = 0; place < tree_.ranks; ++place)
      terms[static_cast<std::size_t>(tree_.order[place])] = place == 0 ? input() : blocks(place, 1).data();
    DType type = call_.type;
    std::vector<std::shared_ptr<std::byte[]>> partial_sums;
    for (const Grouping& level :
         std::span(topology_.inner).first(follows_levels_ ? topology_.inner.size() : 0)) {
      const DType wide = simd::accumulator(call_.type, call_.op);
      std::vector<const void*> sums;
      for (const std::vector<Rank>& units : level.units) {
        std::vector<const void*> of_group(units.size());
        std::ranges::transform(units, of_group.begin(),
                               [&](Rank unit) { return terms[static_cast<std::size_t>(unit)]; });
        std::byte* const sum =
            partial_sums.emplace_back(transport::allocate_payload(call_.count * size_of(wide))).get();
        simd::reduce_many(call_.op, call_.type, {sum, wide}, of_group, type, call_.count);
        sums.push_back(sum);
      }
      terms = std::move(sums);
      type = wide;
    }
    simd::reduce_many(call_.op, call_.type, {call_.output, call_.type}, terms, type, call_.count,
                      call_.divisor(tree_.ranks));
  }

  const Topology& topology_;
  const CallTree& tree_;
  const Call call_;  ///< without the members that refer to the caller's memory
  const bool follows_levels_;
  std::shared_ptr<std::byte[]> memory_;   ///< the blocks of this rank's subtree; see needs_memory()
  std::optional<TreeExchange> exchange_;  ///< empty after a failure
  bool has_read_input_ = false;
};

}  // namespace

bool is_short_rooted(const Call& call, const Topology& topology) {
  const auto ranks = static_cast<std::size_t>(topology.ranks());
  if (!schedule::properties_of(call.collective).rooted || ranks == 1) return false;
  const bool is_plain = call.algorithm.automatic() && call.program_call == nullptr && !call.on_device &&
                        call.custom_op == nullptr && call.prescale == 1.0 && !call.chunk_count;
  const bool rounds_on_the_way =
      !may_ignore_levels(call, topology) && topology.group_rounding(call.type, call.op, call.order);
  if (!is_plain || rounds_on_the_way) return false;
  const bool is_broadcast = call.collective == Collective::broadcast;
  const std::size_t blocks = is_broadcast ? std::min(ranks - 1, CallTree::fan_out) : ranks - 1;
  const bool is_redundant = ranks > 2 && (is_broadcast || call.collective == Collective::reduce);
  return call.bytes() <= (is_redundant ? most_redundant_bytes : most_needed_bytes) / blocks;
}

std::unique_ptr<Task> make_short_rooted_task(BackendContext& communicator, const Call& call,
                                             std::uint32_t sequence) {
  return std::make_unique<ShortRootedTask>(communicator, call, sequence);
}

}  // namespace tutti::collectives
