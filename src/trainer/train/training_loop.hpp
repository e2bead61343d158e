#pragma once

#include <cstddef>
#include <exception>
#include <functional>
#include <memory>
#include <optional>

#include "train/checkpoints/checkpoint_timer.hpp"
#include "train/checkpoints/checkpointer.hpp"
#include "train/checkpoints/resume.hpp"
#include "train/output/metrics.hpp"
#include "train/setup.hpp"
#include "train/steppers/stepper.hpp"

namespace tutti::train {

/// Measurements carried over from one generation of an elastic run to the next.
struct Progress {
  Metrics::OpenEpoch epoch = {};
  double seconds = 0;          ///< duration of training so far
  double unsaved_seconds = 0;  ///< time since the last checkpoint
};

/// Takes the steps of a run, and between them the actions that all ranks perform together: tests, checkpoints
/// and comparisons of the replicas.
class TrainingLoop {
 public:
  /// Opens the output and starts the stepper. Collective.
  TrainingLoop(Setup& setup, const std::optional<Resumed>& resumed, const Progress& progress = {});

  /// Trains up to the last step, or until `stop_requested`, which is called once in each step, returns true
  /// on any rank. Then call finish() or pause(). Collective.
  void take_steps(const std::function<bool()>& stop_requested);
  /// Tests and saves the model, and reports the results. Collective.
  Summary finish();
  /// Does what is due after this step, and writes a checkpoint if `saves` is true. Returns the state from
  /// which other ranks can continue; see Checkpointer::copy_state(). Collective.
  State pause(bool saves);

  /// These two may be called after an error of the functions above; see Checkpointer.
  void save_after_failure(const std::exception& error);

  State copy_state_alone() { return checkpoints_.copy_state_alone(*stepper_, step_); }

  bool is_complete() const { return step_ >= setup_.replica().total_steps(); }

  Progress progress() const;

 private:
  double now() const { return setup_.context().now(); }

  bool is_finished() const { return stopped_ || is_complete(); }

  bool at_multiple_of(std::size_t period) const { return period > 0 && step_ % period == 0; }

  std::size_t next_common_step() const;
  void take_step(const std::function<bool()>& stop_requested);
  void run_periodic_actions(bool saves = false);
  void adapt_layout(double step_seconds);

  Setup& setup_;
  Checkpointer checkpoints_;
  Metrics metrics_;
  std::optional<CheckpointTimer> timer_;
  std::unique_ptr<TrainingStepper> stepper_;
  std::size_t step_ = 0;
  bool stopped_ = false;
  double begin_ = 0;  ///< time of the first step
  Seconds longest_step_{0};
};

}  // namespace tutti::train
