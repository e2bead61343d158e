// Allreduce, reduce and broadcast in levels.
//
// | collective | down                            | along the rail | up                            |
// |------------|---------------------------------|----------------|-------------------------------|
// | allreduce  | reduce-scatter                  | allreduce      | allgather                     |
// | reduce     | reduce-scatter                  | reduce         | allgather in the root's group |
// | broadcast  | broadcast in the root's group   | broadcast      | allgather in all other groups |
#include <algorithm>
#include <utility>

#include "collectives/backend_context.hpp"
#include "collectives/hierarchical/task.hpp"

namespace tutti::collectives {

using schedule::Collective;

SegmentedTask::SegmentedTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence)
    : HierarchicalTask(hierarchy, call, sequence, hierarchy.parts_of(call)),
      segment_count_(segment_count(call, hierarchy.topology(), hierarchy.segment_bytes())) {}

SegmentedTask::SegmentedTask(HierarchicalBackend& hierarchy, const Call& call, std::uint32_t sequence,
                             std::vector<std::size_t> bounds, std::size_t calls_per_part)
    : HierarchicalTask(hierarchy, call, sequence, 1, calls_per_part), given_bounds_(std::move(bounds)) {}

std::vector<std::size_t> SegmentedTask::bounds_of(std::size_t part) const {
  if (!given_bounds_.empty()) return given_bounds_;
  const std::size_t first = part * segment_count_;
  const std::size_t count = std::min(segment_count_, call_.count - first);
  const std::size_t used = uses_all_rails(call_) ? topology().shares() : 1;
  std::vector<std::size_t> bounds(topology().shares() + 1, first + count);
  for (std::size_t share = 0; share < used; ++share)
    bounds[share] = first + base::part_of(count, share, used).first;
  return bounds;
}

void SegmentedTask::begin(Part& part) {
  part.bounds = bounds_of(part.index);
  const std::size_t offset = part.bounds.front() * call_.element_bytes();
  part.data = static_cast<const std::byte*>(call_.input) + offset;
  if (call_.collective != Collective::reduce || rank() == call_.root) {
    part.whole = static_cast<std::byte*>(call_.output) + offset;
  } else if (is_with_root(top() - 1)) {
    part.whole = allocate(part, part.count() * call_.element_bytes());
  }
}

std::unique_ptr<Operation> SegmentedTask::down(Part& part, std::size_t level, BackendContext& ranks) {
  if (call_.collective != Collective::broadcast) return add_to_owners(part, level, ranks);
  if (!is_with_root(level) || skips(part, level)) return nullptr;
  Call call = call_on(level, Collective::broadcast);
  call.input = call.output = place_on(part, level);
  call.count = range_on(part, level).size();
  call.root = static_cast<Rank>(topology().inner[level].index(call_.root));
  return ranks.make(call);
}

std::unique_ptr<Operation> SegmentedTask::along_rail(Part& part, BackendContext& ranks) {
  if (skips(part, top())) return nullptr;
  Call call = call_on(top(), call_.collective);
  call.output = part.whole != nullptr ? place_on(part, top()) : nullptr;
  call.input = call_.collective == Collective::broadcast ? call.output : part.data;
  call.count = range_on(part, top()).size();
  call.root = topology().top_group_of(call_.root);
  return start_on_rail(call, ranks);
}

std::unique_ptr<Operation> SegmentedTask::start_on_rail(const Call& share, BackendContext& rail) {
  return rail.make(share);
}

std::unique_ptr<Operation> SegmentedTask::up(Part& part, std::size_t level, BackendContext& ranks) {
  if (call_.collective == Collective::reduce && !is_with_root(level)) return nullptr;
  if (call_.collective == Collective::broadcast && is_with_root(level)) return nullptr;
  return gather_from_owners(part, level, ranks);
}

}  // namespace tutti::collectives
