#include "train/training_loop.hpp"

#include <algorithm>
#include <string>
#include <utility>

namespace tutti::train {

TrainingLoop::TrainingLoop(Setup& setup, const std::optional<Resumed>& resumed, const Progress& progress)
    : setup_(setup), checkpoints_(setup), metrics_(setup, progress.epoch) {
  StepperStart start = resumed ? checkpoints_.load(*resumed) : StepperStart{};
  const std::string continuing = resumed ? checkpoints_.describe(*resumed) : "";
  step_ = start.step;
  Journal journal = setup.read_journal(step_);
  start.replay = std::move(journal.text);
  checkpoints_.open_output(resumed, step_);
  if (std::ranges::any_of(setup.phases(), &methods::Phase::depends_on_time))
    setup.output().logs().journal(journal_line(journal.header));
  join_feed(setup.world(), setup.replica(), step_);
  timer_.emplace(setup.context(), setup.phases(), step_, std::move(journal.replay));
  timer_->add_unsaved_seconds(progress.unsaved_seconds);
  stepper_ = make_stepper(setup.context(), setup.phases(), std::move(start));
  checkpoints_.start(*stepper_, resumed);
  const bool is_later_generation = resumed && resumed->is_from_memory;
  if (setup.world().rank() == 0 && !is_later_generation)
    setup.environment().reporter.started(setup.description(continuing));
  setup.report_layout();
  begin_ = now() - progress.seconds;
}

void TrainingLoop::take_steps(const std::function<bool()>& stop_requested) {
  // The generation before may have failed between the last step of an epoch and its test.
  const bool at_epoch_boundary = !is_finished() && at_multiple_of(setup_.test_period());
  if (at_epoch_boundary && metrics_.open_epoch(*stepper_).totals.samples > 0)
    metrics_.end_epoch(*stepper_, step_, false);
  while (!is_finished()) take_step(stop_requested);
}

Summary TrainingLoop::finish() {
  metrics_.end_epoch(*stepper_, step_, true);
  const double seconds = now() - begin_;
  // The checkpoint comes first, so that the model is saved even if an error follows.
  checkpoints_.write(*stepper_, metrics_, step_, true);
  return metrics_.finish(step_, stopped_, seconds);
}

State TrainingLoop::pause(bool saves) {
  run_periodic_actions(saves);
  setup_.output().flush();
  return checkpoints_.copy_state(*stepper_, step_);
}

void TrainingLoop::save_after_failure(const std::exception& error) {
  checkpoints_.save_after_failure(error, stepper_.get(), step_, longest_step_);
}

Progress TrainingLoop::progress() const {
  return {.epoch = metrics_.open_epoch(*stepper_),
          .seconds = now() - begin_,
          .unsaved_seconds = timer_->unsaved_seconds()};
}

/// Returns the next step after which all ranks do something together.
std::size_t TrainingLoop::next_common_step() const {
  const TrainOptions& options = setup_.options();
  std::size_t next = std::min(setup_.replica().total_steps(), timer_->next_step());
  for (const std::size_t period :
       {setup_.test_period(), options.checkpoint_interval, options.verify_interval}) {
    if (period > 0) next = std::min(next, (step_ / period + 1) * period);
  }
  return next;
}

void TrainingLoop::take_step(const std::function<bool()>& stop_requested) {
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
  if (is_finished()) return;
  adapt_layout(seconds);
  if (step_ == until) run_periodic_actions();
}

void TrainingLoop::run_periodic_actions(bool saves) {
  const TrainOptions& options = setup_.options();
  if (at_multiple_of(options.verify_interval) && stepper_->replicas_equal()) metrics_.replica_hash();
  if (timer_->is_due(step_) || at_multiple_of(options.checkpoint_interval) || saves) {
    checkpoints_.write(*stepper_, metrics_, step_, false);
    timer_->restart(step_);
  }
  if (at_multiple_of(setup_.test_period())) metrics_.end_epoch(*stepper_, step_, false);
}

void TrainingLoop::adapt_layout(double step_seconds) {
  State carried;
  const auto drop_stepper = [&] {
    metrics_.take_totals(*stepper_);
    stepper_->save_alone(carried);
    stepper_.reset();
  };
  if (setup_.adapt_layout(step_, step_seconds, drop_stepper))
    stepper_ = make_placed_stepper(setup_.context(),
                                   {.step = step_, .updates = carried.find_integer("updates").value_or(0)});
}

}  // namespace tutti::train
