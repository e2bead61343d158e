#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "base/options.hpp"
#include "collectives/backend.hpp"
#include "collectives/backend_context.hpp"
#include "collectives/failure_detector.hpp"
#include "collectives/p2p/algorithm_selector.hpp"
#include "collectives/p2p/plan_cache.hpp"
#include "collectives/task_operation.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// Creates the task that executes a plan with messages. `call` contains the buffers, and `sequence` is its
/// number in the communicator. `workspaces` and `detector` must outlive the task.
std::unique_ptr<Task> make_schedule_task(std::shared_ptr<const Plan> plan, WorkspacePool& workspaces,
                                         const Call& call, FailureDetector& detector, std::uint32_t sequence);

/// The backend that executes schedules with messages. It supports every call. Its AlgorithmSelector selects
/// the algorithm and the segments.
class ScheduleBackend final : public Backend {
 public:
  static constexpr std::string_view own_name = "p2p";

  /// `communicator` must outlive the object.
  explicit ScheduleBackend(BackendContext& communicator);

  AlgorithmSelector& selector() { return selector_; }

  std::string_view name() const override { return own_name; }

  std::string unsupported(const Call& /*call*/) const override { return {}; }

  std::unique_ptr<Operation> start(const NumberedCall& call) override;

  bool keeps_order(const Call& call) override {
    return may_ignore_levels(call, topology_) && selector_.keeps_order(call);
  }

  Seconds predict(const Call& call) override { return selector_.predict(call); }

  AlgorithmChoice choose(const Call& call) override { return selector_.choose(call); }

  std::vector<AlgorithmChoice> choices(const Call& call) override {
    return may_ignore_levels(call, topology_) ? selector_.choices(call) : std::vector<AlgorithmChoice>();
  }

  std::string_view reason() const override {
    return "the fastest by the cost model that keeps the required order";
  }

  std::string connection() const override;

  std::string describe_schedule(const Call& call, std::string_view where) override {
    return selector_.describe(call, transport_.rank(), where);
  }

 private:
  std::shared_ptr<const Plan> plan_for(const Call& call);

  BackendContext& communicator_;
  transport::Transport& transport_;
  const base::CoreOptions& options_;
  FailureDetector& detector_;
  const Topology& topology_;
  WorkspacePool& workspaces_;
  AlgorithmSelector selector_;
  PlanCache plans_;
};

}  // namespace tutti::collectives
