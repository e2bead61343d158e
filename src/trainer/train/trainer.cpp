#include "train/trainer.hpp"

#include <algorithm>
#include <memory>
#include <optional>
#include <utility>

#include "train/agreement.hpp"
#include "train/checkpoints/checkpoint_timer.hpp"
#include "train/checkpoints/checkpointer.hpp"
#include "train/checkpoints/resume.hpp"
#include "train/output/metrics.hpp"
#include "train/setup.hpp"
#include "train/steppers/stepper.hpp"

namespace tutti::train {
namespace {

/// Takes the steps of a run, and between them the actions that all ranks perform together: tests, checkpoints
/// and comparisons of the replicas.
class TrainingLoop {
 public:
  /// Opens the output and starts the stepper. Collective.
  TrainingLoop(Setup& setup, const std::optional<Resumed>& resumed)
      : setup_(setup), checkpoints_(setup), metrics_(setup) {
    StepperStart start = resumed ? checkpoints_.load(*resumed) : StepperStart{};
    const std::string continuing = resumed ? checkpoints_.describe(*resumed) : "";
    step_ = start.step;
    Journal journal = setup.read_journal(step_);
    start.replay = std::move(journal.text);
    checkpoints_.open_output(resumed, step_);
    if (std::ranges::any_of(setup.phases(), &sync::Phase::depends_on_time))
      setup.output().logs().journal(journal_line(journal.header));
    join_feed(setup.world(), setup.replica(), step_);
    timer_.emplace(setup.context(), setup.phases(), step_, std::move(journal.replay));
    stepper_ = make_stepper(setup.context(), setup.phases(), std::move(start));
    checkpoints_.start(*stepper_, resumed);
    if (setup.world().rank() == 0) setup.environment().reporter.started(setup.description(continuing));
    setup.report_layout();
  }

  Summary run() {
    const double begin = now();
    try {
      while (!is_over()) take_step();
      const double seconds = now() - begin;
      checkpoints_.write(*stepper_, metrics_, step_,
                         true);  // first, so that the model exists if an error follows
      return metrics_.finish(step_, stopped_, seconds);
    } catch (const base::AgreedError& error) {
      throw TrainingFailed(error.what());
    } catch (const std::exception& error) {
      setup_.environment().reporter.failed(error);  // first, since the launcher may not wait for what follows
      checkpoints_.save_after_failure(error, stepper_.get(), step_, longest_step_);
      throw;
    }
  }

 private:
  double now() const { return setup_.context().now(); }

  bool is_over() const { return stopped_ || step_ >= setup_.replica().total_steps(); }

  bool ends(std::size_t period) const { return period > 0 && step_ % period == 0; }

  /// Returns the next step after which all ranks do something together.
  std::size_t next_common_step() const {
    const TrainOptions& options = setup_.options();
    std::size_t next = std::min(setup_.replica().total_steps(), timer_->next_step());
    for (const std::size_t period :
         {setup_.test_period(), options.checkpoint_interval, options.verify_interval}) {
      if (period > 0) next = std::min(next, (step_ / period + 1) * period);
    }
    return next;
  }

  void take_step() {
    const auto& stop_requested = setup_.environment().stop_requested;
    const feed::Reader* const feed = setup_.replica().feed();
    const std::size_t until = next_common_step();
    const double begin = now();
    const bool stop = (stop_requested && stop_requested()) || (feed != nullptr && feed->ended());
    const StepResult result = stepper_->advance(stop, until);
    const double seconds = now() - begin;
    step_ = result.step;
    stopped_ = result.stop;
    longest_step_ = std::max(longest_step_, Seconds(seconds));
    metrics_.add_step(result, seconds, *stepper_);
    if (is_over()) return metrics_.end_epoch(*stepper_, step_, true);
    adapt_layout(seconds);
    if (step_ == until) act_together();
  }

  void act_together() {
    const TrainOptions& options = setup_.options();
    if (ends(options.verify_interval) && stepper_->replicas_equal()) metrics_.replica_hash();
    if (timer_->is_due(step_) || ends(options.checkpoint_interval)) {
      checkpoints_.write(*stepper_, metrics_, step_, false);
      timer_->restart(step_);
    }
    if (ends(setup_.test_period())) metrics_.end_epoch(*stepper_, step_, false);
  }

  void adapt_layout(double step_seconds) {
    Checkpoint carried;
    const auto drop_stepper = [&] {
      metrics_.take_totals(*stepper_);
      stepper_->save_alone(carried);
      stepper_.reset();
    };
    if (setup_.adapt_layout(step_, step_seconds, drop_stepper))
      stepper_ = make_placed_stepper(setup_.context(), {.step = step_, .updates = carried.optimizer_steps});
  }

  Setup& setup_;
  Checkpointer checkpoints_;
  Metrics metrics_;
  std::optional<CheckpointTimer> timer_;
  std::unique_ptr<Stepper> stepper_;
  std::size_t step_ = 0;
  bool stopped_ = false;
  Seconds longest_step_{0};
};

}  // namespace

Summary train(Communicator& world, const TrainOptions& options, const TrainerEnvironment& environment) {
  require_same_options(world, options);
  TrainOptions inherited = options;
  std::optional<Resumed> resumed = read_resumed(world, inherited, environment);
  Setup setup(world, std::move(inherited), environment, resumed ? resumed->checkpoint.step : 0);
  if (resumed) {
    Checkpointer checkpoints(setup);
    checkpoints.require_same_run(*resumed);
    if (resumed->checkpoint.step >= setup.replica().total_steps())
      return checkpoints.report_complete(*resumed);
  }
  TrainingLoop loop(setup, resumed);
  resumed.reset();  // it is as large as the model
  return loop.run();
}

}  // namespace tutti::train
