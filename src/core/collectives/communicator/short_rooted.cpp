#include "collectives/communicator/short_rooted.hpp"

#include <optional>
#include <span>
#include <string>
#include <vector>

#include "collectives/tree_exchange.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {
namespace {

using schedule::Collective;

/// Between two ranks, the tree sends no more than any other method. It only copies the data once more.
constexpr std::size_t most_bytes_of_two = 64 << 10;
/// With more ranks, it passes data on, and one link carries several blocks.
constexpr std::size_t most_block_bytes = 1 << 10;
constexpr std::size_t most_subtree_bytes = 16 << 10;

class ShortRootedTask final : public Task {
 public:
  ShortRootedTask(BackendContext& communicator, const Call& call, std::uint32_t sequence)
      : tree_(communicator.call_tree(call.root)),
        call_{.collective = call.collective,
              .input = call.input,
              .output = call.output,
              .count = call.count,
              .type = call.type,
              .op = call.op,
              .root = call.root},
        memory_(transport::allocate_payload(call.bytes() *
                                            (call.collective == Collective::broadcast ? 1 : tree_.ranks))),
        exchange_(std::in_place, communicator, sequence) {
    exchange_->keep_alive(memory_);
    const auto add_edge = [&](Rank peer, std::span<std::byte> data, bool sends) {
      sends ? exchange_->add_edge(peer, data, {}) : exchange_->add_edge(peer, {}, data);
    };
    for (const CallTree::Child& child : tree_.children)
      add_edge(child.rank, blocks(child.first, child.ranks), !goes_up());
    if (tree_.parent) add_edge(*tree_.parent, blocks(0, tree_.ranks), goes_up());
  }

  Status advance() override {
    if (!has_read_input_) read_input();
    has_read_input_ = true;
    const bool progressed = exchange_->advance();
    if (!exchange_->complete()) return progressed ? Status::progressed : Status::waiting;
    write_output();
    return Status::complete;
  }

  std::string waiting_for() const override { return exchange_ ? exchange_->waiting_for() : "was cancelled"; }

  void cancel(const std::string& /*reason*/) noexcept override { exchange_.reset(); }

 private:
  bool goes_up() const {
    return call_.collective == Collective::reduce || call_.collective == Collective::gather;
  }

  /// The blocks of some ranks of this rank's subtree. In a broadcast, all of them have the same.
  std::span<std::byte> blocks(std::size_t first, std::size_t ranks) const {
    if (call_.collective == Collective::broadcast) return {memory_.get(), call_.bytes()};
    return {memory_.get() + first * call_.bytes(), ranks * call_.bytes()};
  }

  /// Where the block at a place of the tree is in the root's input or output.
  std::size_t offset_of(std::size_t place) const {
    return static_cast<std::size_t>(tree_.order[place]) * call_.bytes();
  }

  void read_input() {
    if (call_.collective == Collective::scatter) {
      for (std::size_t place = 0; place < tree_.order.size(); ++place)
        simd::copy(blocks(place, 1).data(), static_cast<const std::byte*>(call_.input) + offset_of(place),
                   call_.bytes());
    } else if (goes_up() || !tree_.parent) {
      simd::copy(memory_.get(), call_.input, call_.bytes());
    }
  }

  void write_output() {
    if (call_.collective == Collective::gather) {
      for (std::size_t place = 0; place < tree_.order.size(); ++place)
        simd::copy(static_cast<std::byte*>(call_.output) + offset_of(place), blocks(place, 1).data(),
                   call_.bytes());
    } else if (call_.collective == Collective::reduce) {
      if (!tree_.parent) reduce();
    } else if (tree_.parent || (call_.collective == Collective::scatter && !call_.in_place(call_.root))) {
      simd::copy(call_.output, memory_.get(), call_.bytes());
    }
  }

  void reduce() {
    std::vector<const void*> contributions(tree_.ranks);
    for (std::size_t place = 0; place < tree_.ranks; ++place)
      contributions[static_cast<std::size_t>(tree_.order[place])] = blocks(place, 1).data();
    simd::reduce_many(call_.op, call_.type, {call_.output, call_.type}, contributions, call_.type,
                      call_.count, call_.divisor(tree_.ranks));
  }

  const CallTree& tree_;
  const Call call_;                            ///< without the members that refer to the caller's memory
  const std::shared_ptr<std::byte[]> memory_;  ///< the blocks of this rank's subtree
  std::optional<TreeExchange> exchange_;       ///< empty after a failure
  bool has_read_input_ = false;
};

}  // namespace

bool is_short_rooted(const Call& call, const Topology& topology) {
  const auto ranks = static_cast<std::size_t>(topology.ranks());
  if (!schedule::properties_of(call.collective).rooted || ranks == 1) return false;
  const bool is_plain = call.algorithm.automatic() && call.program_call == nullptr && !call.on_device &&
                        call.custom_op == nullptr && call.prescale == 1.0 && !call.chunk_count;
  if (!is_plain || !may_ignore_levels(call, topology)) return false;
  if (ranks == 2) return call.bytes() <= most_bytes_of_two;
  return call.bytes() <= most_block_bytes &&
         (call.collective == Collective::broadcast || call.bytes() * ranks <= most_subtree_bytes);
}

std::unique_ptr<Task> make_short_rooted_task(BackendContext& communicator, const Call& call,
                                             std::uint32_t sequence) {
  return std::make_unique<ShortRootedTask>(communicator, call, sequence);
}

}  // namespace tutti::collectives
