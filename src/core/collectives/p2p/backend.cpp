#include "collectives/p2p/backend.hpp"

#include <algorithm>

#include "collectives/agreement.hpp"
#include "collectives/backend_context.hpp"
#include "collectives/p2p/direct_reduction.hpp"

namespace tutti::collectives {
namespace {

/// Whether a rank could complete the schedule without news of every other rank. Besides calls with a root,
/// that concerns empty blocks, which a ring does not pass on. Without elements, a ring is used only if it is
/// named.
bool needs_agreement(const Call& call) {
  // A hierarchical collective checks for mismatched calls once, so its non-empty sub-calls can skip that.
  if (call.program_call != nullptr && call.count > 0) return false;
  const bool has_empty_block = std::ranges::find(call.counts, 0U) != call.counts.end();
  return schedule::properties_of(call.collective).rooted || has_empty_block ||
         (call.count == 0 && call.algorithm.algorithm != nullptr);
}

}  // namespace

ScheduleBackend::ScheduleBackend(BackendContext& communicator)
    : communicator_(communicator),
      transport_(communicator.transport()),
      options_(communicator.runtime().options),
      detector_(communicator.detector()),
      topology_(communicator.topology()),
      workspaces_(*communicator.runtime().workspaces),
      selector_(communicator.runtime(), transport_.size()) {}

std::string ScheduleBackend::connection() const {
  if (transport_.size() == 1) return "none needed";
  return options_.link ? fmt::format("point-to-point messages, each rank behind an emulated link of {}",
                                     options_.link->text)
                       : fmt::format("point-to-point messages over {}", transport_.name());
}

std::shared_ptr<const Plan> ScheduleBackend::plan_for(const Call& call) {
  const bool in_place = call.in_place(transport_.rank());
  if (auto known = plans_.find(call, in_place)) return known;
  Call chosen = call;
  const AlgorithmChoice choice = chosen.algorithm = choose(call);
  const schedule::GeneratedSchedule schedule(*choice.algorithm, transport_.size(), call.root, choice.radix);
  auto plan = std::make_shared<Plan>(schedule, call, transport_.rank(),
                                     selector_.segment_for(schedule, chosen), selector_.in_flight(choice));
  plans_.insert(call, in_place, plan);
  return plan;
}

std::unique_ptr<Operation> ScheduleBackend::start(const NumberedCall& numbered) {
  const auto& [call, sequence, signature, blocking] = numbered;
  if (needs_balanced_owners(call, topology_))
    return std::make_unique<TaskOperation>(call, sequence, detector_,
                                           make_direct_reduction(communicator_, call, sequence));
  std::unique_ptr<Task> task = make_schedule_task(plan_for(call), workspaces_, call, detector_, sequence);
  if (needs_agreement(call)) task = with_agreement(std::move(task), communicator_, sequence);
  return std::make_unique<TaskOperation>(call, sequence, detector_, std::move(task));
}

}  // namespace tutti::collectives
