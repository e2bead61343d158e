#include "collectives/hierarchical/backend.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <utility>

#include "collectives/agreement.hpp"
#include "collectives/aligned_bytes.hpp"
#include "collectives/backend_context.hpp"
#include "collectives/hierarchical/task.hpp"
#include "collectives/p2p/algorithm_selector.hpp"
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
constexpr std::size_t segments_ahead = LinkUse::calls_in_flight;

/// A rail selects the same for all longer rows of calls, so that they share one plan.
constexpr double longest_row_of_calls = 32;

/// Whether an allreduce is divided into segments, and these into slices.
bool is_divided(const Call& call) {
  return call.count * call.element_bytes() > leader_bytes;
}

/// The number of elements in a whole segment, a multiple of the number of slices.
std::size_t segment_count(const Call& call, std::size_t segment_bytes, std::size_t slices) {
  return std::max(segment_bytes / call.element_bytes() / slices, std::size_t{1}) * slices;
}

}  // namespace

/// An allreduce in segments. Every rank starts the operations of its node in the same order. The operations
/// of its rail advance independently.
class HierarchicalAllreduce final : public HierarchicalTask {
 public:
  HierarchicalAllreduce(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence)
      : HierarchicalTask(hierarchy, call, sequence),
        link_use_(RailCalls(call, topology(), hierarchy.segment_bytes()).call.link_use) {
    const auto slices = static_cast<std::size_t>(topology().slices());
    std::size_t done = 0;
    if (is_divided(call)) {
      const std::size_t max_count = segment_count(call, hierarchy.segment_bytes(), slices);
      const std::size_t sliced = call.count / slices * slices;
      for (; done < sliced; done += parts_.back().count)
        parts_.push_back({done, std::min(max_count, sliced - done), slices > 1});
    }
    if (done < call.count || call.count == 0) parts_.push_back({done, call.count - done, false});
  }

 private:
  struct Part {
    std::size_t first = 0;
    std::size_t count = 0;
    /// Whether each rank of the node reduces a slice. Otherwise its first rank reduces everything.
    bool sliced = false;
    bool rail_is_done = false;  ///< whether this rank's slice was reduced between the nodes
    /// Sums over the ranks of this node. They are kept apart from the output buffer, which must not change if
    /// a rank of another node called a different operation.
    AlignedBytes sums = {};
    std::unique_ptr<Operation> rail = {};
  };

  bool proceed() override {
    const bool rails_progressed = advance_rails();
    return advance_node() || rails_progressed;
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

  bool is_leader() const { return node_comm().rank() == 0; }

  /// The elements of this rank's slice of a part.
  std::pair<std::size_t, std::size_t> own_slice(const Part& part) const {
    if (!part.sliced) return {part.first, part.count};
    const std::size_t slice = part.count / static_cast<std::size_t>(topology().slices());
    return {part.first + slice * static_cast<std::size_t>(node_comm().rank()), slice};
  }

  bool advance_rails() {
    bool progressed = false;
    for (std::size_t k = gathered_; k < reduced_; ++k) {
      Part& part = parts_[k];
      if (!part.rail) continue;
      const Status status = part.rail->advance();
      progressed = progressed || status != Status::waiting;
      if (status != Status::complete) continue;
      part.rail.reset();
      free_sums_.push_back(std::move(part.sums));
      part.rail_is_done = true;
    }
    return progressed;
  }

  bool advance_node() {
    if (!node_operation_ && !start_node_operation()) return false;
    const Status status = node_operation_ ? node_operation_->advance() : Status::complete;
    if (status != Status::complete) return status == Status::progressed;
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
      if (part.sliced || is_leader()) part.sums = take_sums();
      node_operation_ = add_in_node(reduction(part));
      return true;
    }
    if (gathered_ == parts_.size() || !parts_[gathered_].rail_is_done) return false;
    gathers_ = true;
    node_operation_ = node_comm().make(gathering(parts_[gathered_]));
    return true;
  }

  Call reduction(const Part& part) const {
    Call call = node_call(part.sliced ? Collective::reduce_scatter : Collective::reduce);
    const auto [first, count] = own_slice(part);
    call.input = input(part.first);
    call.output = part.sums.data();
    call.count = count;
    return call;
  }

  /// Returns a buffer for partial sums: a used one if there is one, or a new one. It is large enough for
  /// every part.
  AlignedBytes take_sums() {
    if (free_sums_.empty()) {
      std::size_t max_count = 0;
      for (const Part& part : parts_) max_count = std::max(max_count, own_slice(part).second);
      return AlignedBytes(max_count * sum_bytes());
    }
    AlignedBytes sums = std::move(free_sums_.back());
    free_sums_.pop_back();
    return sums;
  }

  Call gathering(const Part& part) const {
    const auto [first, count] = own_slice(part);
    Call call = call_;
    call.prescale = 1.0;
    call.collective = part.sliced ? Collective::allgather : Collective::broadcast;
    call.input = output(first);
    call.output = output(part.first);
    call.count = count;
    return call;
  }

  void start_rail(Part& part) {
    if (!part.sliced && !is_leader()) {
      part.rail_is_done = true;
      return;
    }
    const auto [first, count] = own_slice(part);
    Call call = rail_call(Collective::allreduce, part.sums.data());
    call.output = output(first);
    call.count = count;
    // The few elements that the slices leave over are reduced by the first ranks alone.
    if (part.sliced || topology().slices() == 1) call.link_use = link_use_;
    part.rail = rail_comm().make(call);
  }

  LinkUse link_use_;
  std::vector<Part> parts_;
  std::vector<AlignedBytes> free_sums_;
  std::size_t reduced_ = 0;   ///< parts that the node has added up
  std::size_t gathered_ = 0;  ///< parts that are complete
  bool gathers_ = false;
  std::unique_ptr<Operation> node_operation_;
};

RailCalls::RailCalls(const Call& whole, const Topology& topology, std::size_t segment_bytes) : call(whole) {
  call.algorithm = {};
  if (!is_divided(whole)) return;
  const auto slices = static_cast<std::size_t>(topology.slices());
  call.count /= slices;
  if (whole.collective != Collective::allreduce || call.count == 0) return;
  call.count = std::min(call.count, segment_count(whole, segment_bytes, slices) / slices);
  count = static_cast<double>(whole.count) / static_cast<double>(call.count * slices);
  call.link_use = {.rails = static_cast<std::uint32_t>(slices),
                   .calls = static_cast<std::uint32_t>(std::min(count, longest_row_of_calls))};
}

Seconds predict_hierarchical(const Call& whole, const Topology& topology, const Runtime& runtime,
                             const RailCalls& calls, Seconds on_rails) {
  Call part = whole;
  const auto in_node = [&](Collective collective) {
    part.collective = collective;
    return shm::predict_shared_memory(part, topology.largest(), runtime);
  };
  const bool is_sliced = is_divided(whole) && topology.slices() > 1;
  if (is_sliced) part.count /= static_cast<std::size_t>(topology.slices());
  const Seconds node = is_sliced ? in_node(Collective::reduce_scatter) + in_node(Collective::allgather)
                                 : in_node(Collective::reduce) + in_node(Collective::broadcast);
  // Nodes and rails work at the same time, so the slower of them determines the duration. Of the faster one,
  // only the first and the last segment add to it.
  return std::max(node, on_rails) + std::min(node, on_rails) / calls.count;
}

HierarchicalBackend::HierarchicalBackend(BackendContext& communicator)
    : detector_(communicator.detector()), topology_(communicator.topology()) {}

std::size_t HierarchicalBackend::segment_bytes_for(const AlgorithmSelector& selector) {
  // So many times more bytes than on a short link must be in flight. A rail divides a long segment further,
  // and so also uses all lanes of a long link.
  const std::size_t factor = selector.segments_to_fill_link() / AlgorithmSelector::min_remote_segments;
  return short_link_segment_bytes * (2 * factor - 1);
}

void HierarchicalBackend::connect(BackendContext& node_comm, BackendContext& rail_comm,
                                  std::size_t segment_bytes) {
  segment_bytes_ = segment_bytes;
  node_comm_ = &node_comm;
  rail_comm_ = &rail_comm;
}

std::string HierarchicalBackend::connection() const {
  if (topology_.even())
    return fmt::format("rails between {} nodes of {} ranks, shared memory inside", topology_.nodes(),
                       topology_.sizes.front());
  return fmt::format("one rank of each of {} nodes, shared memory inside ({} ranks){}", topology_.nodes(),
                     fmt::join(topology_.sizes, " + "),
                     topology_.canonical ? "" : "; messages between all where the order of additions counts");
}

std::string HierarchicalBackend::describe_schedule(const Call& call, std::string_view /*where*/) {
  const Call part = RailCalls(call, topology_, segment_bytes_).call;
  return rail_comm_->selector().select(part).backend->describe_schedule(
      part, fmt::format(" on each rail of {} ranks", rail_comm_->size()));
}

Seconds HierarchicalBackend::predict(const Call& call) {
  const RailCalls calls(call, topology_, segment_bytes_);
  const Seconds row = rail_comm_->selector().select(calls.call).backend->predict(calls.call);
  return predict_hierarchical(call, topology_, node_comm_->runtime(), calls,
                              row * calls.count / calls.call.link_use.calls);
}

std::string HierarchicalBackend::unsupported(const Call& call) const {
  if (!connected()) return "all ranks are on one node, or each rank is on a node of its own";
  return accepts(call, topology_) ? ""
                                  : "this call is not supported for this distribution of ranks over nodes";
}

bool HierarchicalBackend::accepts(const Call& call, const Topology& topology) {
  const bool is_exact = !is_floating(call.type) || call.op == Op::min || call.op == Op::max;
  const bool in_order = topology.canonical || call.any_order || is_exact;
  // Every node must have a rank with the same local rank as the root.
  const bool root_has_rail =
      topology.local_rank_of[static_cast<std::size_t>(call.root)] < *std::ranges::min_element(topology.sizes);
  switch (call.collective) {
    case Collective::allreduce: return in_order;
    case Collective::reduce: return in_order && root_has_rail;
    case Collective::reduce_scatter: return in_order && topology.even();
    case Collective::allgather: return call.counts.empty() && topology.even();
    case Collective::broadcast: return root_has_rail;
    default: return false;
  }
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
