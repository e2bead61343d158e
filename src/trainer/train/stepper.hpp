#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "parallel/placement.hpp"
#include "sync/policy.hpp"
#include "train/checkpoint.hpp"
#include "train/compute_lock.hpp"
#include "train/replica.hpp"
#include "train/reporter.hpp"
#include "tutti/communicator.hpp"
#include "tutti/reducer.hpp"

namespace tutti::train {

class Replay;

/// The objects that all steppers use. They outlive the steppers.
struct StepContext {
  Communicator& world;
  const TrainOptions& options;
  const base::Clock& clock;
  Replica& replica;
  RunLog& run_log;
  std::shared_ptr<const Replay> replay;      ///< null if this run is not a replay
  Reporter* reporter = nullptr;              ///< receives the decisions of --codec auto; may be null
  parallel::Placement* placement = nullptr;  ///< null if each rank has the whole model
  /// Acquired before computing, and released before ranks wait for each other.
  std::shared_ptr<ComputeLock> compute_lock = std::make_shared<ComputeLock>();

  double now() const { return clock.now().count(); }
};

/// Takes the steps of a phase. There is one class for each alternative of sync::Policy.
class Stepper : private base::NonCopyable {
 public:
  virtual ~Stepper() = default;

  /// Takes one step. `stop` says that this rank was asked to stop. After step `until` all ranks do something
  /// together, such as a test.
  virtual StepResult advance(bool stop, std::size_t until) = 0;
  /// Returns the totals of all ranks since the last call. Collective.
  virtual SampleTotals sums() = 0;

  /// Whether all ranks have the same parameters between two calls of advance().
  virtual bool replicas_equal() const = 0;

  /// Whether ranks have different parameters or optimizer state, so that a checkpoint must contain those of
  /// each rank.
  virtual bool states_differ() const { return !replicas_equal(); }

  /// Returns one model for all replicas, by default their mean. Collective. It is called only if replicas may
  /// differ.
  virtual std::vector<float> averaged_model(const StepContext& context);
  /// Passes one array for all replicas to `write`, by default the mean. `own` is an array of this rank's
  /// optimizer. Only the result on rank 0 counts. Collective.
  virtual void average_array(const StepContext& context, std::span<const float> own,
                             const base::ByteWriter& write);

  /// Completes the state of this rank for a checkpoint, if states differ. `own` contains the arrays of model,
  /// optimizer and policy. Collective.
  virtual void save(Checkpoint& /*own*/) {}

  /// Continues from a state that save() has completed. Its arrays are in model, optimizer and policy already.
  /// Collective.
  virtual void resume(const Checkpoint& /*own*/) {}

  /// Returns the codec state that all ranks have in common, such as residuals. Collective.
  virtual ReducerState codec_state() { return {}; }

  /// Returns the codec state without communication, for a checkpoint after a failure. Returns nothing if the
  /// run has state that only other ranks know, such as their residuals or replicas.
  virtual std::optional<ReducerState> codec_state_alone() const { return std::nullopt; }

  /// Returns the number of quorum rounds so far. The next stepper continues to count, so that each round of
  /// the journal has its own number.
  virtual std::uint64_t rounds() const { return 0; }

  /// Returns the number of optimizer steps since the run began. 0 means that it equals the number of training
  /// steps.
  virtual std::size_t updates() const { return 0; }
};

/// The beginning of a stepper. It is equal on all ranks.
struct StepperStart {
  std::size_t step = 0;                                         ///< number of completed steps
  std::size_t until = std::numeric_limits<std::size_t>::max();  ///< last step that it takes
  std::size_t updates = 0;        ///< number of optimizer steps; see Stepper::updates()
  ReducerState codec_state = {};  ///< result of Stepper::codec_state() on rank 0
  std::uint64_t rounds = 0;       ///< see Stepper::rounds()
};

/// The functions below create the stepper for a policy, which must outlive it. Collective.
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::LockstepPolicy& policy,
                                      StepperStart start);
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::QuorumPolicy& policy,
                                      StepperStart start);
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::BackgroundPolicy& policy,
                                      StepperStart start);
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::RegistryPolicy& policy,
                                      StepperStart start);
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::SubnetworkPolicy& policy,
                                      StepperStart start);
std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::DistillationPolicy& policy,
                                      StepperStart start);

/// Creates the stepper for a model that is placed on several ranks, with --sync bsp. Collective.
std::unique_ptr<Stepper> make_placed_stepper(const StepContext& context, const StepperStart& start);

/// Returns the distance between this replica and the model `from`, as defined in ReplicaDrift. Empty on other
/// ranks than 0, and if steps are not logged.
std::optional<double> distance(const StepContext& context, std::span<const float> from);

/// Writes the mean of all ranks' parameters to `mean`, followed by the optimizer state if `momentum` is true.
/// Returns whether any rank has set `stop`. Collective. Throws AgreedError if the mean is not finite.
bool average_parameters(const StepContext& context, bool momentum, bool stop, std::vector<float>& mean);
/// Returns the sum of `own` over all ranks. Collective.
SampleTotals sum_over(Communicator& world, const SampleTotals& own);
/// Throws base::AgreedError on every rank if `finite` is false. The message names a rank whose loss is not
/// finite, if there is one.
void require_finite(Communicator& world, std::size_t step, bool finite, float own_loss);

}  // namespace tutti::train
