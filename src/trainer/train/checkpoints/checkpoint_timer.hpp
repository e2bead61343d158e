#pragma once

#include <cstddef>
#include <limits>
#include <memory>
#include <span>

#include "base/clock.hpp"
#include "sync/policy.hpp"
#include "synchronizer/replay.hpp"
#include "train/steppers/stepper.hpp"

namespace tutti::train {

/// Decides after which steps a checkpoint is due for --checkpoint-seconds, with the same result on all ranks.
///
/// The clocks of ranks differ, and with some methods ranks do not hear from each other for many steps. So
/// they agree in advance on the step after which they will compare their clocks, and the steps until then
/// cost no message. The speed so far tells which step that is: the one in which the checkpoint should become
/// due, or an earlier one in case steps get slower.
///
/// Rounds of asynchronous methods may end at these steps. So the journal lists them, and a replay uses the
/// same ones.
class CheckpointTimer {
 public:
  static constexpr std::size_t never = std::numeric_limits<std::size_t>::max();

  /// Starts the timer after `step` steps. `context` must outlive it. `replay` is null unless the run is one.
  CheckpointTimer(const StepContext& context, std::span<const sync::Phase> phases, std::size_t step,
                  std::shared_ptr<const synchronizer::Replay> replay = {});

  /// The next step after which ranks compare their clocks.
  std::size_t next_step() const { return next_step_; }

  /// Call it after each step. Collective after next_step(), and false after all others.
  bool is_due(std::size_t step);

  /// Begins a new interval, since a checkpoint was written after this step.
  void restart(std::size_t step);

  /// Time since the last checkpoint. An elastic run carries it from one generation to the next, or frequent
  /// changes would prevent every checkpoint.
  double unsaved_seconds() const { return context_.now() - saved_at_; }

  void add_unsaved_seconds(double seconds) { saved_at_ -= seconds; }

 private:
  void plan(std::size_t step, std::size_t distance);

  const StepContext& context_;
  std::shared_ptr<const synchronizer::Replay> replay_;
  double interval_;  ///< in seconds; 0 if no checkpoint is ever due
  bool is_journaled_ = false;
  std::size_t multiple_ = 1;  ///< next_step_ is a multiple of this
  std::size_t first_step_;
  std::size_t next_step_ = never;
  std::size_t measured_step_ = 0;  ///< the speed is measured from this step and the time below
  double measured_at_ = 0;
  double saved_at_ = 0;
};

}  // namespace tutti::train
