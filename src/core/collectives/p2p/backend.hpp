#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/options.hpp"
#include "collectives/backend.hpp"
#include "collectives/failure_detector.hpp"
#include "collectives/p2p/plan_cache.hpp"
#include "collectives/task_operation.hpp"
#include "schedule/cost.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

class CommunicatorState;

/// The cost of messages between nodes if nothing was measured. It assumes a network of 10 Gbit/s with TCP.
inline constexpr schedule::LinkCost default_remote_link{
    .latency_s = 25e-6, .seconds_per_byte = 8e-10, .reduce_seconds_per_byte = 5e-11};

/// Creates the task that executes a plan with messages. `call` contains the buffers, and `sequence` is its
/// number in the communicator. `detector` must outlive the task.
std::unique_ptr<Task> make_schedule_task(std::shared_ptr<Plan> plan, const Call& call,
                                         FailureDetector& detector, std::uint32_t sequence);

/// The backend that executes schedules with messages. It supports every call, except those that return
/// partial sums. Of the valid algorithms, it selects the one with the shortest predicted time. If a call
/// requires the canonical order, an algorithm is valid only after schedule::check() has proved that property
/// for this rank count.
class ScheduleBackend final : public Backend {
 public:
  static constexpr std::string_view own_name = "p2p";

  /// Segments in flight between nearby nodes. They keep the network busy while this rank reduces; more would
  /// only wait in socket buffers.
  static constexpr std::uint32_t min_remote_segments = 8;

  /// Uses the measured costs of messages, if there are any. `communicator` must outlive the object.
  explicit ScheduleBackend(CommunicatorState& communicator);

  /// Tells whether the ranks are on several nodes. This determines the costs of messages and the size of
  /// segments.
  void set_remote(bool remote) { remote_ = remote; }

  /// The number of segments in flight that the measured latency and rate between nodes need. It is the same
  /// on every rank.
  std::uint32_t segments_to_fill_link() const;

  std::string_view name() const override { return own_name; }

  std::string unsupported(const Call& call) const override;
  /// The first call for an algorithm runs the checker.
  bool keeps_canonical_order(const Call& call) override;
  Seconds predict(const Call& call) override;
  std::unique_ptr<Operation> start(const NumberedCall& call) override;
  AlgorithmChoice choose(const Call& call) override;
  std::vector<AlgorithmChoice> choices(const Call& call) override;

  std::string_view reason() const override {
    return "the fastest by the cost model that keeps the required order";
  }

  std::string connection() const override;
  std::string describe_schedule(const Call& call, std::string_view where) override;

 private:
  const schedule::LinkCost& link() const { return remote_ ? remote_link_ : local_link_; }

  bool is_canonical(const schedule::Algorithm& algorithm, Rank root, std::uint32_t radix);
  std::uint64_t segment_for(const schedule::Schedule& schedule, const Call& call) const;
  std::uint32_t in_flight(const AlgorithmChoice& choice) const;
  std::shared_ptr<Plan> plan_for(const Call& call);

  transport::Transport& transport_;
  const base::CoreOptions& options_;
  FailureDetector& detector_;
  bool remote_ = false;
  schedule::LinkCost local_link_;
  schedule::LinkCost remote_link_;
  PlanCache plans_;
  /// Results of the checker: whether (algorithm, (root, radix)) is canonical for the ranks of this
  /// communicator.
  std::map<std::pair<const schedule::Algorithm*, std::pair<Rank, std::uint32_t>>, bool> canonical_;
};

}  // namespace tutti::collectives
