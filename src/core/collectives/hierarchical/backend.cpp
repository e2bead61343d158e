#include "collectives/hierarchical/backend.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/bits.hpp"
#include "collectives/agreement.hpp"
#include "collectives/backend_context.hpp"
#include "collectives/hierarchical/task.hpp"
#include "collectives/p2p/algorithm_selector.hpp"
#include "collectives/shm/backend.hpp"

namespace tutti::collectives {

using schedule::Collective;

namespace {

/// Size of a segment in bytes. With small segments, the rails start early. With large ones, the ranks of a
/// node synchronize less often.
constexpr std::size_t short_link_segment_bytes = 1 << 20;
/// On a slow link, a segment is sized to two round trips plus this time, with a minimum size per rail peer.
/// Larger segments would fill the queue of the link and delay TCP ACKs.
constexpr double slow_link_segment_seconds = 0.008;
constexpr std::size_t min_segment_bytes = 96 << 10;

/// A rail selects the same for all longer rows of calls, so that they share one plan.
constexpr double longest_row_of_calls = 32;

/// The size of the parts into which a call is cut. `segment_bytes` is that of HierarchicalBackend.
std::size_t part_bytes(const Call& call, const Topology& topology, std::size_t segment_bytes) {
  // The pieces of all blocks are also copied, so their parts are twice as long.
  const std::size_t bytes = schedule::is_by_rank(call.collective) ? 2 * segment_bytes : segment_bytes;
  // An allreduce or an allgather can take few, long messages. In the other calls, the algorithm with the
  // fewest bytes sends a slice to each top-level group. That includes the allreduce of half types, whose
  // partial sums would travel as fp32.
  const bool has_long_messages =
      call.collective == Collective::allgather ||
      (call.collective == Collective::allreduce && !topology.group_rounding(call.type, call.op, call.order));
  if (has_long_messages) return bytes;
  constexpr std::size_t max_bytes = 16 << 20;  // bounds the scratch memory
  const std::size_t slices = topology.shares() * static_cast<std::size_t>(topology.top_groups());
  return std::max(bytes, std::min(slices * efficient_message_bytes, max_bytes));
}

/// Predicts the reduce-scatter and allgather of one inner level, for an allreduce pipelined in `parts`
/// segments.
Seconds predict_inner(const Call& whole, const Grouping& level, const Runtime& runtime, double parts) {
  const auto units = static_cast<Rank>(level.largest());
  if (level.is_of_nodes && runtime.options.shared_memory) {
    Call part{.count = whole.count, .type = whole.type};
    const auto in_node = [&](Collective collective) {
      part.collective = collective;
      return shm::predict_shared_memory(part, units, runtime);
    };
    if (!uses_all_rails(whole) || level.owners == 1)
      return in_node(Collective::reduce) + in_node(Collective::broadcast);
    part.count /= level.largest();
    return in_node(Collective::reduce_scatter) + in_node(Collective::allgather);
  }
  const schedule::LinkCost link =
      level.is_of_nodes ? AlgorithmSelector(runtime, units).local_link() : runtime.link_between_nodes();
  const auto bytes = static_cast<double>(whole.count * whole.element_bytes());
  const double tree = std::ceil(std::log2(units));
  if (!uses_all_rails(whole)) return Seconds(2 * tree * (link.latency_s + bytes * link.seconds_per_byte));
  // Inbound traffic of the busiest rank, as a fraction of the buffer: in the reduce-scatter (see
  // add_to_owners()), and in the allgather.
  const auto owners = static_cast<double>(level.owners);
  const double down = std::min((units - 1) / owners, owners > 1 ? 2.0 * (units - 1) / units : 1);
  const double up = units > owners ? 1 : (owners - 1) / owners;
  const double round = link.latency_s * (1 + link.further_message * (units - 2));
  return Seconds(2 * round * std::ceil(parts / LinkUse::calls_in_flight) +
                 bytes * (down + up) * link.seconds_per_byte);
}

}  // namespace

bool uses_all_rails(const Call& call) {
  constexpr std::size_t single_rail_bytes = 32 << 10;
  return call.count * call.element_bytes() > single_rail_bytes;
}

std::size_t segment_count(const Call& call, const Topology& topology, std::size_t segment_bytes) {
  return std::max(part_bytes(call, topology, segment_bytes) / call.element_bytes() / topology.shares(),
                  std::size_t{1}) *
         topology.shares();
}

RailCalls::RailCalls(const Call& whole, const Topology& topology, std::size_t segment_bytes) : call(whole) {
  const std::uint64_t bytes = message_bytes(whole, topology.ranks());
  call.algorithm = {};
  call.root = topology.top_group_of(whole.root);
  call.counts = {};
  if (bytes >= large_call_bytes) call.link_use.is_of_large_call = true;
  const bool has_blocks = schedule::is_by_rank(whole.collective);
  if (!has_blocks && !uses_all_rails(whole)) return;
  const std::size_t elements = bytes / whole.element_bytes();
  const std::size_t longest = has_blocks ? part_bytes(whole, topology, segment_bytes) / whole.element_bytes()
                                         : segment_count(whole, topology, segment_bytes);
  call.count = std::min(elements, longest) / topology.shares();
  if (has_blocks) call.count /= static_cast<std::size_t>(topology.top_groups());
  count = std::max(1.0, static_cast<double>(elements) / static_cast<double>(longest));
  call.link_use.rails = static_cast<std::uint32_t>(topology.shares());
  // The cost model lets only the calls of an allreduce overlap.
  if (whole.collective == Collective::allreduce)
    call.link_use.calls = static_cast<std::uint32_t>(std::min(count, longest_row_of_calls));
}

Seconds predict_hierarchical(const Call& whole, const Topology& topology, const Runtime& runtime,
                             const RailCalls& calls, Seconds on_rails) {
  const Call buffer{.count = message_bytes(whole, topology.ranks()) / whole.element_bytes(),
                    .type = whole.type};
  Seconds slowest = on_rails;
  Seconds sum = on_rails;
  for (const Grouping& level : topology.inner) {
    const Seconds time = predict_inner(buffer, level, runtime, calls.count);
    slowest = std::max(slowest, time);
    sum += time;
  }
  // The levels work at the same time, so the slowest of them determines the duration. Of the others, only
  // the first and the last segment add to it.
  return slowest + (sum - slowest) / calls.count;
}

std::size_t HierarchicalBackend::segment_bytes_for(const AlgorithmSelector& selector,
                                                   const Topology& topology) {
  // So many times more bytes than on a short link must be in flight. A rail divides a long segment further,
  // and so also uses all connections of a long link.
  const std::size_t factor = selector.segments_to_fill_link() / AlgorithmSelector::min_remote_segments;
  std::size_t bytes = short_link_segment_bytes * (2 * factor - 1);
  if (factor == 1) {
    const schedule::LinkCost& link = selector.remote_link();
    const double needed = (4 * link.latency_s + slow_link_segment_seconds) / link.seconds_per_byte;
    const double for_peers = static_cast<double>(min_segment_bytes) * (topology.top_groups() - 1);
    bytes = static_cast<std::size_t>(std::min<double>(std::max(needed, for_peers), short_link_segment_bytes));
  }
  return std::max(bytes, efficient_message_bytes * topology.shares());
}

void HierarchicalBackend::connect(const std::vector<BackendContext*>& stages, std::size_t segment_bytes) {
  pipeline_.emplace(stages);
  segment_bytes_ = segment_bytes;
  block_order_ = order_of_blocks(topology());
}

std::size_t HierarchicalBackend::parts_of(const Call& call) const {
  const std::size_t parts = schedule::is_by_rank(call.collective)
                                ? base::ceil_div(message_bytes(call, topology().ranks()),
                                                 part_bytes(call, topology(), segment_bytes_))
                                : base::ceil_div(call.count, segment_count(call, topology(), segment_bytes_));
  return std::max<std::size_t>(parts, 1);
}

Rank HierarchicalBackend::rank() const {
  return communicator_.rank();
}

FailureDetector& HierarchicalBackend::detector() const {
  return communicator_.detector();
}

const Topology& HierarchicalBackend::topology() const {
  return communicator_.topology();
}

std::string HierarchicalBackend::connection() const {
  const std::size_t rails = topology().shares();
  const bool shares_memory = topology().largest() > 1 && communicator_.runtime().options.shared_memory;
  return fmt::format("{} rail{} between {}{}", rails, rails == 1 ? "" : "s", topology().describe(),
                     shares_memory ? ", shared memory inside" : "");
}

/// Builds an AlgorithmSelector equivalent to the rails' own, since this rank may not belong to a rail.
AlgorithmSelector HierarchicalBackend::rail_selector() const {
  AlgorithmSelector selector(communicator_.runtime(), topology().top_groups());
  selector.set_remote(communicator_.runtime().slowest_link(topology().sites));
  return selector;
}

std::string HierarchicalBackend::describe_schedule(const Call& call, std::string_view /*where*/) {
  return rail_selector().describe(RailCalls(call, topology(), segment_bytes_).call,
                                  topology().top_group_of(rank()),
                                  fmt::format(" on each rail of {} ranks", topology().top_groups()));
}

Seconds HierarchicalBackend::predict(const Call& call) {
  const RailCalls calls(call, topology(), segment_bytes_);
  const Seconds row = rail_selector().predict(calls.call);
  return predict_hierarchical(call, topology(), communicator_.runtime(), calls,
                              row * calls.count / calls.call.link_use.calls);
}

std::string HierarchicalBackend::unsupported(const Call& call) const {
  if (!connected())
    return "there is only one level: all ranks are on one node, or each is on a node of its own";
  if (accepts(call, topology())) return {};
  return call.collective == Collective::alltoall
             ? "every block of an alltoall has its own receiver, so levels save nothing"
             : "with these nodes and sites, the levels do not add in canonical order";
}

bool HierarchicalBackend::accepts(const Call& call, const Topology& topology) {
  const bool keeps_order = call.order != Order::canonical || topology.canonical ||
                           any_order_gives_equal_bits(call, topology.ranks());
  return keeps_order && call.collective != Collective::alltoall;
}

std::unique_ptr<Operation> HierarchicalBackend::start(const NumberedCall& numbered) {
  const auto& [call, sequence, signature, blocking] = numbered;
  const bool has_blocks = schedule::is_by_rank(call.collective);
  std::unique_ptr<Task> task = has_blocks ? make_blocks_task(*this, call, sequence)
                                          : std::make_unique<SegmentedTask>(*this, call, sequence);
  // In the other calls, the result of every rank depends on a message from every other.
  const bool has_empty_block = has_blocks && (call.count == 0 || std::ranges::count(call.counts, 0U) > 0);
  if (schedule::properties_of(call.collective).rooted || has_empty_block)
    task = with_agreement(std::move(task), communicator_, sequence);
  return std::make_unique<TaskOperation>(call, sequence, detector(), std::move(task));
}

}  // namespace tutti::collectives
