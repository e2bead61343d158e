#include "collectives/hierarchical/backend.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "collectives/agreement.hpp"
#include "collectives/communicator_state.hpp"
#include "collectives/hierarchical/task.hpp"
#include "collectives/p2p/workspace.hpp"
#include "collectives/shm/backend.hpp"

namespace tutti::collectives {

using schedule::Collective;

namespace {

/// Largest message, in bytes, for which only one rank of each node communicates with other nodes. Such
/// messages gain more from fewer sends than from the bandwidth of the other ranks.
constexpr std::size_t leader_bytes = 32 << 10;

/// Size of a segment in bytes. With small segments, the rails start early. With large ones, the ranks of a
/// node synchronize less often.
constexpr std::size_t short_link_segment_bytes = 1 << 20;

/// Number of segments that the rails may be reducing while the node adds up the next one.
constexpr std::size_t segments_ahead = 3;

}  // namespace

/// An allreduce in segments. Every rank starts the operations of its node in the same order. The operations
/// of its rail advance independently.
class HierarchicalAllreduce final : public HierarchicalTask {
 public:
  HierarchicalAllreduce(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence)
      : HierarchicalTask(hierarchy, call, sequence) {
    const auto slices = static_cast<std::size_t>(hierarchy.slices());
    const std::size_t size = call.element_bytes();
    std::size_t done = 0;
    if (call.count * size > leader_bytes) {
      const std::size_t most = std::max(hierarchy.segment_bytes() / size / slices, std::size_t{1}) * slices;
      const std::size_t sliced = call.count / slices * slices;
      for (; done < sliced; done += parts_.back().count)
        parts_.push_back({done, std::min(most, sliced - done), slices > 1});
    }
    if (done < call.count || call.count == 0) parts_.push_back({done, call.count - done, false});
  }

 private:
  struct Part {
    std::size_t first = 0;
    std::size_t count = 0;
    /// Whether each rank of the node reduces a slice. Otherwise its first rank reduces everything.
    bool sliced = false;
    bool crossed = false;  ///< whether this rank's slice was reduced between the nodes
    /// Sums over the ranks of this node. They are kept apart from the output buffer, which must not change if
    /// a rank of another node called a different operation.
    AlignedBytes sums = {};
    std::unique_ptr<Operation> rail = {};
  };

  bool proceed() override {
    const bool crossing = advance_rails();
    return advance_node() || crossing;
  }

  bool complete() const override { return gathered_ == parts_.size(); }

  std::vector<Operation*> children() const override {
    std::vector<Operation*> operations;
    if (node_operation_) operations.push_back(node_operation_.get());
    for (const Part& part : parts_) {
      if (part.rail) operations.push_back(part.rail.get());
    }
    return operations;
  }

  bool leads() const { return node().rank() == 0; }

  /// The elements of this rank's slice of a part.
  std::pair<std::size_t, std::size_t> share(const Part& part) const {
    if (!part.sliced) return {part.first, part.count};
    const std::size_t slice = part.count / static_cast<std::size_t>(hierarchy().slices());
    return {part.first + slice * static_cast<std::size_t>(node().rank()), slice};
  }

  bool advance_rails() {
    bool moved = false;
    for (std::size_t k = gathered_; k < reduced_; ++k) {
      Part& part = parts_[k];
      if (!part.rail) continue;
      const Status turn = part.rail->advance();
      moved = moved || turn != Status::waiting;
      if (turn != Status::complete) continue;
      part.rail.reset();
      free_sums_.push_back(std::move(part.sums));
      part.crossed = true;
    }
    return moved;
  }

  bool advance_node() {
    if (!node_operation_ && !start_node_operation()) return false;
    const Status turn = node_operation_ ? node_operation_->advance() : Status::complete;
    if (turn != Status::complete) return turn == Status::progressed;
    node_operation_.reset();
    if (gathers_) {
      ++gathered_;
    } else {
      start_rail(parts_[reduced_]);
      ++reduced_;
    }
    return true;
  }

  /// Starts the next operation of the node. It adds up the next segment unless segments_ahead are being
  /// reduced. Otherwise it gathers the oldest one, and returns false if its rail is not ready.
  ///
  /// The order depends only on the number of segments, so it is the same on every rank.
  bool start_node_operation() {
    if (reduced_ < parts_.size() && reduced_ - gathered_ < segments_ahead) {
      gathers_ = false;
      Part& part = parts_[reduced_];
      if (part.sliced || leads()) part.sums = take_sums();
      node_operation_ = add_in_node(reduction(part));
      return true;
    }
    if (gathered_ == parts_.size() || !parts_[gathered_].crossed) return false;
    gathers_ = true;
    node_operation_ = node().make(gathering(parts_[gathered_]));
    return true;
  }

  Call reduction(const Part& part) const {
    Call call = of_node(part.sliced ? Collective::reduce_scatter : Collective::reduce);
    const auto [first, count] = share(part);
    call.input = input(part.first);
    call.output = part.sums.data();
    call.count = count;
    return call;
  }

  /// Returns a buffer for partial sums: a used one if there is one, or a new one. It is large enough for
  /// every part.
  AlignedBytes take_sums() {
    if (free_sums_.empty()) {
      std::size_t most = 0;
      for (const Part& part : parts_) most = std::max(most, share(part).second);
      return AlignedBytes(most * sum_bytes());
    }
    AlignedBytes sums = std::move(free_sums_.back());
    free_sums_.pop_back();
    return sums;
  }

  Call gathering(const Part& part) const {
    const auto [first, count] = share(part);
    Call call = call_;
    call.prescale = 1.0;
    call.collective = part.sliced ? Collective::allgather : Collective::broadcast;
    call.input = output(first);
    call.output = output(part.first);
    call.count = count;
    return call;
  }

  void start_rail(Part& part) {
    if (!part.sliced && !leads()) {
      part.crossed = true;
      return;
    }
    const auto [first, count] = share(part);
    Call call = of_rail(Collective::allreduce, part.sums.data());
    call.output = output(first);
    call.count = count;
    part.rail = rail().make(call);
  }

  std::vector<Part> parts_;
  std::vector<AlignedBytes> free_sums_;
  std::size_t reduced_ = 0;   ///< parts that the node has added up
  std::size_t gathered_ = 0;  ///< parts that are complete
  bool gathers_ = false;
  std::unique_ptr<Operation> node_operation_;
};

HierarchicalBackend::HierarchicalBackend(CommunicatorState& communicator)
    : detector_(communicator.detector()), topology_(communicator.topology()) {}

void HierarchicalBackend::connect(std::shared_ptr<CommunicatorState> node,
                                  std::shared_ptr<CommunicatorState> rail, std::size_t link_factor) {
  // A rail divides a long segment further, and so also uses all lanes of a long link.
  segment_bytes_ = short_link_segment_bytes * (2 * link_factor - 1);
  node_ = std::move(node);
  rail_ = std::move(rail);
  detector_.report_in(node_->node());
}

std::string HierarchicalBackend::connection() const {
  if (topology_.even())
    return fmt::format("rails between {} nodes of {} ranks, shared memory inside", topology_.nodes(),
                       topology_.sizes.front());
  return fmt::format("one rank of each of {} nodes, shared memory inside ({} ranks){}", topology_.nodes(),
                     fmt::join(topology_.sizes, " + "),
                     topology_.canonical ? "" : "; messages between all where the order of additions counts");
}

/// The part of a call that each rail executes, if the message is long.
Call HierarchicalBackend::rail_call(const Call& call) const {
  Call part = call;
  part.algorithm = {};
  part.count /= static_cast<std::size_t>(slices());
  return part;
}

std::string HierarchicalBackend::describe_schedule(const Call& call, std::string_view /*where*/) {
  const Call part = rail_call(call);
  return rail_->selector().select(part).backend->describe_schedule(
      part, fmt::format(" on each rail of {} ranks", rail_->size()));
}

Seconds HierarchicalBackend::predict(const Call& call) {
  const std::size_t bytes = call.count * call.element_bytes();
  const auto in_node = [&](Call part, Collective collective) {
    part.collective = collective;
    return shm::predict_shared_memory(part, topology_.largest(), node_->runtime());
  };
  const auto on_rail = [&](const Call& part) {
    return rail_->selector().select(part).backend->predict(part);
  };
  Call wire = call;
  wire.algorithm = {};
  if (bytes <= leader_bytes)
    return in_node(call, Collective::reduce) + on_rail(wire) + in_node(call, Collective::broadcast);
  const Call part = rail_call(call);
  const Seconds node = in_node(part, Collective::reduce_scatter) + in_node(part, Collective::allgather);
  const Seconds rails = on_rail(part);
  // Nodes and rails work at the same time, so the slower of them determines the duration. Of the faster one,
  // only the first and the last segment add to it.
  const double segments = std::max(1.0, static_cast<double>(bytes) / static_cast<double>(segment_bytes_));
  return std::max(node, rails) + std::min(node, rails) / segments;
}

std::string HierarchicalBackend::unsupported(const Call& call) const {
  if (!connected()) return "all ranks are on one node, or each rank is on a node of its own";
  return accepts(call) ? "" : "this call is not supported for this distribution of ranks over nodes";
}

bool HierarchicalBackend::accepts(const Call& call) const {
  const bool free = !is_floating(call.type) || call.op == Op::min || call.op == Op::max;
  const bool in_order = topology_.canonical || call.any_order || free;
  // Every node must have a rank with the same local rank as the root.
  const bool crosses =
      topology_.place_of[static_cast<std::size_t>(call.root)] < *std::ranges::min_element(topology_.sizes);
  switch (call.collective) {
    case Collective::allreduce: return in_order;
    case Collective::reduce: return in_order && crosses;
    case Collective::reduce_scatter: return in_order && topology_.even();
    case Collective::allgather: return call.counts.empty() && topology_.even();
    case Collective::broadcast: return crosses;
    case Collective::alltoall: break;
  }
  return false;
}

std::unique_ptr<Operation> HierarchicalBackend::start(const NumberedCall& numbered) {
  const auto& [call, sequence, signature, blocking] = numbered;
  std::unique_ptr<Task> task;
  if (call.collective == Collective::allreduce)
    task = std::make_unique<HierarchicalAllreduce>(*this, call, sequence);
  else
    task = make_two_step_task(*this, call, sequence);
  // Only ranks with the same local rank as the root communicate between nodes. Without the barrier, they
  // would miss a mismatched call by another rank of a remote node.
  if (schedule::properties_of(call.collective).rooted)
    task = with_agreement(std::move(task), detector_, sequence);
  return std::make_unique<TaskOperation>(call, sequence, detector_, std::move(task), &queue_);
}

}  // namespace tutti::collectives
