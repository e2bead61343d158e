#include "collectives/hierarchical/task.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "collectives/backend_context.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {

using schedule::Collective;

HierarchicalTask::HierarchicalTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence,
                                   std::size_t parts, std::size_t calls_per_part)
    : call_(call),
      hierarchy_(hierarchy),
      pipeline_(hierarchy.pipeline()),
      name_(call.name),
      counts_(call.counts.begin(), call.counts.end()),
      program_call_{.sequence = sequence, .signature = hierarchy.detector().calls().at(sequence)},
      parts_(parts),
      calls_per_part_(calls_per_part),
      first_ticket_(pipeline_.draw(parts * calls_per_part)) {
  call_.link_use = RailCalls(call, topology(), hierarchy.segment_bytes()).call.link_use;
  if (schedule::is_reduction(call.collective))
    rounding_ = topology().group_rounding(call.type, call.op, call.order);
  call_.algorithm = {};  // the parts select their own algorithms
  // The caller's text and counts may no longer exist when later parts start.
  call_.name = name_;
  call_.counts = counts_;
  call_.program_call = &program_call_;
}

HierarchicalTask::~HierarchicalTask() {
  FailureDetector& detector = hierarchy_.detector();
  const bool is_complete = begun_ == parts_ && in_flight_.empty();
  // No part retires after a failure, so the pipeline keeps this memory, which MPI may still access.
  for (Part& part : in_flight_) release(part);
  if (is_complete || detector.has_failed()) return;
  const std::string label =
      label_of(program_call_.sequence, program_call_.signature, detector.transport().describe(rank()));
  detector.report_failure(transport::ControlMessage::Kind::peer_lost, program_call_.sequence,
                          fmt::format("{}: was cancelled", label));
}

Status HierarchicalTask::advance() {
  bool progressed = false;
  for (auto part = in_flight_.begin(); part != in_flight_.end();) {
    if (advance(*part)) progressed = true;
    if (part->stage < pipeline_.stages()) {
      ++part;
      continue;
    }
    finish(*part);
    release(*part);
    pipeline_.retire(ticket_of(part->index), calls_per_part_);
    part = in_flight_.erase(part);
  }
  // Each additional level deepens the pipeline, and needs one more part in flight to keep the rail busy.
  const std::size_t window = LinkUse::calls_in_flight + top() - 1;
  if (begun_ < parts_ && in_flight_.size() < window &&
      pipeline_.is_turn_of(ticket_of(begun_), calls_per_part_)) {
    Part& part = in_flight_.emplace_back(Part{.index = begun_++});
    begin(part);
    advance(part);
    return Status::progressed;
  }
  if (begun_ == parts_ && in_flight_.empty()) return Status::complete;
  return progressed ? Status::progressed : Status::waiting;
}

/// Takes a part through as many stages as possible. Returns whether there was progress.
bool HierarchicalTask::advance(Part& part) {
  bool progressed = false;
  for (; part.stage < pipeline_.stages(); ++part.stage) {
    if (!part.operation) {
      if (!pipeline_.admit(part.stage, ticket_of(part.index), calls_per_part_)) break;
      part.operation = start_stage(part);
      progressed = true;
    }
    const Status status = part.operation ? part.operation->advance() : Status::complete;
    if (status != Status::waiting) progressed = true;
    if (status != Status::complete) break;
    part.operation.reset();
  }
  return progressed;
}

std::unique_ptr<Operation> HierarchicalTask::start_stage(Part& part) {
  BackendContext* const ranks = pipeline_.communicator(part.stage);
  if (ranks == nullptr) return nullptr;
  if (part.stage < top()) return down(part, part.stage, *ranks);
  if (part.stage > top()) return up(part, 2 * top() - part.stage, *ranks);
  if (rounding_) round_sums(part);
  return along_rail(part, *ranks);
}

/// Replaces the fp32 sums of this rank's share by values of the element type; see GroupRounding.
void HierarchicalTask::round_sums(Part& part) {
  const std::size_t count = range_on(part, top()).size();
  std::byte* const rounded = allocate(part, count * call_.element_bytes());
  simd::convert(call_.type, call_.op, {rounded, call_.type}, {part.data, DType::f32}, count,
                rounding_->before);
  part.data = rounded;
}

void HierarchicalTask::release(Part& part) {
  part.operation.reset();
  for (Pipeline::Scratch& scratch : part.scratch) pipeline_.give_back(std::move(scratch));
}

std::vector<Operation*> HierarchicalTask::children() const {
  std::vector<Operation*> operations;
  for (const Part& part : in_flight_) {
    if (part.operation) operations.push_back(part.operation.get());
  }
  return operations;
}

// Only the rail counts, since it has the slowest links.
double HierarchicalTask::fraction_done() const {
  auto done = static_cast<double>(begun_ - in_flight_.size());
  for (const Part& part : in_flight_) {
    if (part.stage > top()) done += 1;
    if (part.stage == top() && part.operation) done += part.operation->fraction_done();
  }
  return done / static_cast<double>(parts_);
}

base::Range HierarchicalTask::range_on(const Part& part, std::size_t level) const {
  const std::size_t first = topology().first_share(rank(), level);
  return {part.bounds[first] - part.bounds.front(),
          part.bounds[first + topology().shares(level)] - part.bounds.front()};
}

bool HierarchicalTask::skips(const Part& part, std::size_t level) const {
  return part.count() == 0 ? topology().first_share(rank(), level) != 0 : range_on(part, level).size() == 0;
}

std::byte* HierarchicalTask::place_on(const Part& part, std::size_t level) const {
  return part.whole + range_on(part, level).first * call_.element_bytes();
}

std::byte* HierarchicalTask::allocate(Part& part, std::size_t bytes) {
  return part.scratch.emplace_back(pipeline_.take_scratch(bytes)).memory.data();
}

Call HierarchicalTask::call_on(std::size_t level, Collective collective) const {
  Call call = call_;
  call.collective = collective;
  call.root = 0;
  call.counts = {};
  if (level < top())
    call.link_use.rails = static_cast<std::uint32_t>(topology().shares() / topology().shares(level));
  if (level > 0 || !schedule::is_reduction(collective)) call.prescale = 1.0;
  if (!schedule::is_reduction(collective)) return call;
  if (level == top() && rounding_) {
    call.contributors = rounding_->after;
    return call;
  }
  const bool widens = simd::accumulator(call.type, call.op) != call.type;
  call.partial_input = widens && level > 0;
  call.partial_output = widens && level < top();
  if (level == top()) call.contributors = static_cast<std::uint64_t>(topology().ranks());
  if (level < top() && call.op == Op::average && !widens) call.op = Op::sum;
  return call;
}

/// Returns the element count for each rank of this rank's group; 0 for non-owners.
std::vector<std::size_t> HierarchicalTask::slice_counts(const Part& part, std::size_t level) const {
  const Grouping& grouping = topology().inner[level];
  std::vector<std::size_t> counts(grouping.size_around(rank()));
  for (std::size_t owner = 0; owner < grouping.owners; ++owner)
    counts[owner] = topology().slice_of(owner, rank(), level, part.bounds).size();
  return counts;
}

// The sums are kept apart from the output, which must not change if a rank of another group has called a
// different operation.
std::unique_ptr<Operation> HierarchicalTask::add_to_owners(Part& part, std::size_t level,
                                                           BackendContext& ranks) {
  if (skips(part, level)) return nullptr;
  const std::vector<std::size_t> counts = slice_counts(part, level);
  const auto own = counts.begin() + ranks.rank();
  const std::size_t total = range_on(part, level).size();
  const std::size_t largest = std::ranges::max(counts);
  // In a direct reduce-scatter, each owner receives from every node of the site. With few owners, that incast
  // exceeds the traffic of an allreduce, so use an allreduce instead; the result is bit-identical. With one
  // owner, start_by_blocks() uses a reduce.
  const bool is_long = uses_all_rails(call_) || call_.link_use.is_of_large_call;
  const bool spreads = !topology().inner[level].is_of_nodes && is_long && largest < total &&
                       largest * counts.size() > 2 * total;
  Call call = call_on(level, spreads ? Collective::allreduce : Collective::reduce_scatter);
  const std::size_t element = size_of(call.output_type());
  std::byte* const sums = allocate(part, (spreads ? total : *own) * element);
  call.input = std::exchange(part.data, sums);
  call.output = sums;
  if (!spreads) return start_by_blocks(call, counts, ranks);
  part.data += std::accumulate(counts.begin(), own, std::size_t{0}) * element;
  call.count = total;
  call.link_use.is_of_large_call = true;  // selects a bandwidth-optimal algorithm
  return ranks.make(call);
}

std::unique_ptr<Operation> HierarchicalTask::gather_from_owners(const Part& part, std::size_t level,
                                                                BackendContext& ranks) const {
  if (skips(part, level)) return nullptr;
  Call call = call_on(level, Collective::allgather);
  call.output = place_on(part, level);
  return start_by_blocks(call, slice_counts(part, level), ranks);
}

std::unique_ptr<Operation> HierarchicalTask::start_by_blocks(Call call, std::span<const std::size_t> counts,
                                                             BackendContext& ranks) {
  const bool gathers = call.collective == Collective::allgather;
  if (gathers && ranks.size() == 1) return nullptr;
  const std::size_t total = std::accumulate(counts.begin(), counts.end(), std::size_t{0});
  const auto [smallest, largest] = std::ranges::minmax(counts);
  call.count = total;
  if (largest == total) {
    call.collective = gathers ? Collective::broadcast : Collective::reduce;
    call.root = static_cast<Rank>(std::ranges::find(counts, total) - counts.begin());
    if (gathers) call.input = call.output;
    return ranks.make(call);
  }
  if (smallest == largest)
    call.count = largest;
  else
    call.counts = counts;
  if (gathers)
    call.input =
        static_cast<const std::byte*>(call.output) + call.block_start(ranks.rank()) * call.element_bytes();
  return ranks.make(call);
}

}  // namespace tutti::collectives
