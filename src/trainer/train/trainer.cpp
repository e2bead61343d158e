#include "train/trainer.hpp"

#include <algorithm>
#include <iterator>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "codecs/codec.hpp"
#include "collectives/choice.hpp"
#include "collectives/communicator_state.hpp"
#include "reducer/codec_autotuner.hpp"
#include "train/agreement.hpp"
#include "train/checkpoint.hpp"
#include "train/checkpoint_timer.hpp"
#include "train/compressed_sum.hpp"
#include "train/compute_lock.hpp"
#include "train/layout_selector.hpp"
#include "train/memory_check.hpp"
#include "train/options.hpp"
#include "train/partition.hpp"
#include "train/placement.hpp"
#include "train/replay.hpp"
#include "train/replica.hpp"
#include "train/resume.hpp"
#include "train/run_output.hpp"
#include "train/run_state.hpp"
#include "train/stepper.hpp"
#include "train/survivors.hpp"

namespace tutti::train {
namespace {

/// One run: takes steps and performs common actions of all ranks between them, such as tests and checkpoints.
class Training {
 public:
  Training(Communicator& world, const TrainOptions& options, const TrainerEnvironment& environment)
      : world_(world), options_(options), environment_(environment), output_(world.state().runtime().log) {}

  Summary run() {
    require_same_options(world_, options_);
    std::optional<Resumed> resumed = read_resumed(world_, options_, environment_);
    const MemoryCheck memory = MemoryCheck::of(world_);
    agreed(world_, [&] { set_up(memory); });
    require_same_data(world_, options_.data, replica_->data());
    place_model(memory, resumed ? resumed->checkpoint.step : 0);
    agreed(world_, [&] { create_model(memory); });
    agreed(world_, [&] { replica_->select_device(environment_.device, options_.sync != "bsp"); });
    if (resumed) resume(*resumed);
    if (step_ >= total_steps()) return already_complete(*resumed);
    // The journal to replay may be in the output folder, so it must be read before that is overwritten.
    JournalHeader header = journal_header(replica_->options(), replica_->data().identity(), step_);
    if (!checkpoints_end_rounds())
      std::erase_if(header.options,
                    [](const auto& option) { return option.first == "--checkpoint-interval"; });
    const auto replay = agreed_replay(world_, options_.replay, header);
    context_.emplace(StepContext{
        world_, options_, environment_.clock, *replica_, output_.logs(), replay, &environment_.reporter,
        placement_.get(), std::make_shared<ComputeLock>(world_, options_.interleave, environment_.clock)});
    open_output(resumed);
    if (any_phase(&sync::Phase::depends_on_time)) output_.logs().journal(journal_line(header));
    join_feed(world_, *replica_, step_);
    timer_.emplace(*context_, phases_, step_);
    choose_stepper();
    if (resumed && continues_states(resumed->checkpoint)) resume_state(*resumed);
    resumed.reset();
    if (world_.rank() == 0) environment_.reporter.started(description());
    report_layout();
    const double begin = now();
    try {
      take_all_steps();
      const double seconds = now() - begin;
      write_checkpoint(true);  // first, so that the model exists if another error follows
      return finish(seconds);
    } catch (const base::AgreedError& error) {
      throw TrainingFailed(error.what());
    } catch (const std::exception& error) {
      environment_.reporter.failed(error);  // first, since the launcher may not wait for what follows
      save_after_failure(error);
      throw;
    }
  }

 private:
  /// Selects the part of the model that this rank has. `step` is the number of previous steps. Collective.
  void place_model(const MemoryCheck& memory, std::size_t step) {
    if (!LayoutSelector::is_requested(options_)) {
      placement_ = make_placement(world_, options_, replica_->model_shape(), environment_.clock);
      return;
    }
    agreed(world_, [&] { replica_->require_memory(memory); });
    layout_selector_.emplace(world_, options_, *replica_, environment_);
    if (world_.rank() == 0) environment_.reporter.decided("--layout auto: measuring layers and network …");
    placement_ = layout_selector_->select(step);
  }

  /// Moves the model if --layout auto has found a faster layout. Collective.
  void adapt_layout(double step_seconds) {
    std::unique_ptr<parallel::Placement> next = layout_selector_->after_step(step_, step_seconds);
    report_layout();
    if (!next) return;
    replica_->move_model(MemoryCheck::of(world_), *placement_, *next);
    placement_ = std::move(next);
    context_->placement = placement_.get();
    until_ = step_;  // so that choose_stepper() creates a stepper for the new placement
  }

  /// Tells the decisions of --layout auto to the user, and adds them to the journal.
  void report_layout() {
    if (!layout_selector_) return;
    for (const LayoutSelector::Report& report : layout_selector_->take_reports()) {
      output_.logs().journal(report.journal);
      if (world_.rank() == 0) environment_.reporter.decided(report.text);
    }
  }

  void take_all_steps() {
    while (step_ < total_steps() && !stopped_) {
      const std::size_t before = step_;
      take_step();
      // With asynchronous methods, some calls finish only a part of a step.
      if (step_ == before && !stopped_) continue;
      const bool last = step_ == total_steps() || stopped_;
      if (!last && ends(options_.verify_interval) && stepper_->replicas_equal()) replica_hash();
      if (!last && (timer_->is_due(step_) || ends(options_.checkpoint_interval))) write_checkpoint(false);
      if (last || ends(test_period())) end_epoch(last);
    }
  }

  /// Saves the model of one rank, without what all ranks would have to contribute: their state, and a test.
  void save_after_failure(const std::exception& error) {
    output_.flush();
    // With a part of the model on each rank, the last checkpoint is the newest complete model.
    if (options_.output_dir.empty() || model().parameters.size() != replica_->parameter_count()) return;
    const auto save = [&] {
      if (step_ == 0 || dynamic_cast<const DivergedAlone*>(&error) != nullptr) return true;
      const std::optional<ReducerState> codec_state = stepper_ ? stepper_->codec_state_alone() : std::nullopt;
      replica_->executor().save();
      Checkpoint checkpoint = snapshot();
      checkpoint.optimizer_steps = stepper_ ? stepper_->updates() : 0;
      checkpoint.codec_state = codec_state.value_or(ReducerState{});
      checkpoint.partial = !codec_state;
      return output_.rescue(std::move(checkpoint));
    };
    // All ranks notice a failed collective, at the end of their step.
    if (dynamic_cast<const PeerLostError*>(&error) != nullptr ||
        dynamic_cast<const TimeoutError*>(&error) != nullptr ||
        dynamic_cast<const MismatchError*>(&error) != nullptr)
      save_on_lowest_survivor(world_, environment_.clock, Seconds(10) + 2 * longest_step_, save);
    else
      save_without_waiting(world_, save);
  }

  double now() const { return environment_.clock.now().count(); }

  std::size_t total_steps() const { return replica_->total_steps(); }

  Model& model() { return replica_->model(); }

  bool ends(std::size_t period) const { return period > 0 && step_ % period == 0; }

  void set_up(const MemoryCheck& memory) {
    order_of(options_);  // checks it
    if (!options_.algorithm.empty())
      collectives::parse_choice(schedule::Collective::allreduce, options_.algorithm);
    require_codec(options_);
    replica_.emplace(world_.rank(), world_.size(), options_, memory);
    phases_ = sync::make_phases(options_.sync, world_.rank(), world_.size(), total_steps(), options_.seed);
    std::erase_if(phases_, [&](const sync::Phase& phase) { return phase.first_step >= total_steps(); });
    require_coded_gradients(options_, phases_);
    require_interleavable(options_, phases_);
    require_replayable(options_, phases_);
  }

  void create_model(const MemoryCheck& memory) {
    replica_->create_model(memory, placement_.get());
    require_divisible(replica_->model_shape(), phases_, world_.size());
    if (const std::string warning = memory.warning(expected_bytes()); !warning.empty() && world_.rank() == 0)
      world_.state().runtime().log(base::Level::warning, "{}", warning);
  }

  /// Estimates the memory that this rank needs for data, model, optimizer, method and codec.
  double expected_bytes() {
    const auto parameters = static_cast<double>(model().parameters.size());
    double values = parameters * static_cast<double>(1 + model().optimizer->state().size());
    // The gradient; and with a codec, its encoding and what it has lost.
    values += parameters * (options_.codec.empty() ? 1 : 3);
    double models = 0;
    for (const sync::Phase& phase : phases_) models = std::max(models, phase.footprint(world_.size()).models);
    values += parameters * models;
    return replica_->data().bytes() + values * sizeof(float);
  }

  /// Whether a condition is true for any phase of the run.
  template <class Condition>
  bool any_phase(const Condition& condition) const {
    return std::ranges::any_of(phases_, condition);
  }

  sync::Phase& phase_at(std::size_t step) { return sync::phase_at(phases_, step); }

  /// Whether results depend on --checkpoint-interval, because rounds end before a checkpoint. Rounds in the
  /// background also end before a test, so a checkpoint at the same time changes nothing.
  bool checkpoints_end_rounds() const {
    if (options_.checkpoint_interval == 0) return false;
    if (any_phase(sync::has<sync::QuorumPolicy>)) return !options_.codec.empty();
    return test_period() == 0 || options_.checkpoint_interval % test_period() != 0;
  }

  std::string description() {
    const std::string& note = phases_.front().note;
    const std::size_t samples = replica_->data().train.samples();
    const std::size_t batch = options_.global_batch_size;
    const std::string chosen = chosen_values(options_, replica_->options());
    return fmt::format(
        "training {} ({} samples, {} to test) on {} rank{}: {} parameters, global batch {}, {} "
        "steps{}{}{}\n{}{}{}{}",
        replica_->data().train.name, samples, replica_->data().test.samples(), world_.size(),
        world_.size() == 1 ? "" : "s", replica_->parameter_count(),
        batch > samples ? fmt::format("{} (all samples, fewer than --global-batch-size {})", samples, batch)
                        : std::to_string(batch),
        total_steps(), options_.sync == "bsp" ? "" : fmt::format(", --sync {}", options_.sync),
        chosen.empty() ? "" : ", " + chosen, continuing_, replica_->data().summary,
        model::note_on_outputs(replica_->model_shape()), note.empty() ? "" : "\n" + note,
        placement_ ? placement_->description(replica_->samples_in_batch(0)) + note_on_failures() : "");
  }

  /// Warns that a divided model cannot be saved after a failure.
  std::string note_on_failures() {
    if (options_.output_dir.empty() || model().parameters.size() == replica_->parameter_count()) return "";
    return "\nno rank has the whole model, so a failure loses the steps since the last checkpoint; see "
           "--checkpoint-seconds "
           "and --checkpoint-interval";
  }

  /// Opens the output files on rank 0. If that fails, all ranks stop before the first step.
  void open_output(const std::optional<Resumed>& resumed) {
    if (options_.output_dir.empty()) return;
    agreed(world_, [&] {
      if (world_.rank() != 0) return;
      std::size_t writes = 1;
      if (options_.checkpoint_interval > 0) writes += (total_steps() - step_) / options_.checkpoint_interval;
      output_.open(options_, resumed, snapshot(), more_checkpoint_bytes(), writes);
    });
    output_.share(world_, options_, resumed);
  }

  /// Estimates the size of what snapshot() does not contain: residuals of all ranks, and their replicas.
  std::uint64_t more_checkpoint_bytes() {
    double replicas = 0;
    for (const sync::Phase& phase : phases_)
      replicas = std::max(replicas, phase.footprint(world_.size()).replicas);
    double models = replicas * static_cast<double>(1 + model().optimizer->state().size());
    if (!options_.codec.empty() && !reducer::autotuning_error_class(options_.codec) &&
        codecs::make_codec(options_.codec)->has_feedback())
      models += world_.size();
    const auto own = static_cast<double>(model().parameters.size());
    // snapshot() has only the block of this rank.
    const double missing = (static_cast<double>(replica_->parameter_count()) - own) *
                           static_cast<double>(1 + model().optimizer->state().size());
    return static_cast<std::uint64_t>(sizeof(float) * (models * own + missing));
  }

  /// Describes the present state, in host memory, as a checkpoint. It refers to the arrays of the model.
  Checkpoint snapshot() {
    Checkpoint checkpoint = state_of_run(model(), phase_at(step_), step_);
    checkpoint.identity = values_of(options_, Agreement::checkpoint);
    checkpoint.options = values_of(options_, Agreement::replay);
    checkpoint.format = to_json(replica_->data().format);
    checkpoint.options.emplace_back("--data", options_.data);
    // The options do not tell these: files may have other names or contents now.
    checkpoint.identity.emplace_back("model", model().name);
    checkpoint.identity.emplace_back("data", replica_->data().identity());
    return checkpoint;
  }

  /// Continues from a checkpoint. Collective.
  void resume(const Resumed& resumed) {
    const std::string& path = resumed.path;
    const Checkpoint& found = resumed.checkpoint;
    agreed(world_, [&] { require_same_identity(found, snapshot(), path); });
    step_ = found.step;
    if (step_ >= total_steps()) return;  // the run is complete
    receive_arrays(world_, resumed, model(), phase_at(step_), placement_.get());
    agreed(world_, [&] { replica_->executor().load(); });
    carried_.codec_state = found.codec_state;
    carried_.updates = found.optimizer_steps;
    continuing_ = fmt::format(", continuing after step {} of {}{}{}", step_, place_of(resumed),
                              resumed.options.empty() ? "" : " with ", resumed.options);
    if (found.replicas > 0 && !continues_states(found))
      continuing_ += fmt::format(
          "; it was written by {} ranks with --sync {}, so all ranks start from the model that was tested",
          found.replicas, option_in(found, "--sync"));
  }

  /// Names the file of a checkpoint, and its host unless rank 0 has it. Collective.
  std::string place_of(const Resumed& resumed) {
    if (resumed.source == 0) return fmt::format("'{}'", resumed.path);
    return fmt::format("'{}' on rank {} ({})", resumed.path, resumed.source,
                       broadcast_text(world_, base::host_name(), resumed.source));
  }

  /// Reports that a checkpoint contains all steps of this run. A chain of jobs that continue a run ends so.
  /// The attempt that wrote it may have failed before it could print the hash. Collective.
  Summary already_complete(const Resumed& resumed) {
    if (const auto parameters = find_array(resumed.checkpoint, "parameters"))
      summary_.replica_hash = hash_of_parameters(*parameters);
    world_.broadcast(std::span(&summary_.replica_hash, 1), resumed.source, {.name = "hash"});
    const std::string place = place_of(resumed);
    if (world_.rank() == 0)
      environment_.reporter.started(fmt::format(
          "nothing is left to train: {} was written after step {}, and this run ends after {}; to train "
          "longer, increase --epochs or --steps\nthe model has the hash {:016x}",
          place, step_, total_steps(), summary_.replica_hash));
    summary_.steps = step_;
    summary_.checkpoint = resumed.path;
    return summary_;
  }

  /// Whether each rank continues from its own state. Other ranks or methods could not use it.
  bool continues_states(const Checkpoint& found) const {
    return found.replicas == world_.size() && option_in(found, "--sync") == options_.sync;
  }

  /// Continues from the state that this rank had when the checkpoint was written. Collective.
  void resume_state(const Resumed& resumed) {
    const Checkpoint own = receive_state(world_, resumed.checkpoint, resumed.path, resumed.source);
    // A state without arrays is completed by the stepper.
    agreed(world_, [&] {
      if (!own.arrays.empty()) take_arrays(own, resumed.path, model(), phase_at(step_));
    });
    stepper_->resume(own);
  }

  /// Writes a checkpoint on rank 0. If states differ, the other ranks send theirs. At the end of the run,
  /// `last` is true. Collective.
  void write_checkpoint(bool last) {
    if (options_.output_dir.empty()) return;
    const double test_loss = test().loss;
    output_.note_test_loss(test_loss);
    ReducerState codec_state = stepper_->codec_state();
    replica_->executor().save();
    Checkpoint own;
    std::optional<RankStates> states;
    if (stepper_->states_differ()) {
      own = state_of_run(model(), phase_at(step_), step_, true);
      stepper_->save(own);
      states.emplace(world_, own, common_optimizer(*context_, *stepper_));
    }
    if (placement_) states.emplace(world_, whole_arrays(*placement_, model()));
    if (world_.rank() == 0) {
      Checkpoint checkpoint = snapshot();
      checkpoint.optimizer_steps = stepper_->updates();
      checkpoint.codec_state = std::move(codec_state);
      checkpoint.test_loss = test_loss;
      if (!averaged_.empty()) checkpoint.arrays.front().second = averaged_;
      if (states) states->add_to(checkpoint);
      output_.save(std::move(checkpoint), last, environment_.stop_requested);
    }
    if (states) states->finish();
    timer_->restart(step_);
  }

  std::size_t test_period() const { return options_.eval_interval * replica_->steps_per_epoch(); }

  /// Returns the next step after which all ranks do something together, such as a test.
  std::size_t next_common_step() const {
    std::size_t next = std::min(until_, timer_->next_step());
    for (const std::size_t period : {test_period(), options_.checkpoint_interval, options_.verify_interval}) {
      if (period > 0) next = std::min(next, (step_ / period + 1) * period);
    }
    return next;
  }

  /// Creates the stepper for the next steps, if a phase begins.
  void choose_stepper() {
    if (stepper_ && step_ < until_) return;
    sync::Phase& phase = phase_at(step_);
    until_ = &phase == &phases_.back() ? total_steps() : std::next(&phase)->first_step;
    // Codec state can be saved only after the last round of a stepper. So a stepper for quorum rounds ends at
    // each step that may have a checkpoint.
    if (sync::has<sync::QuorumPolicy>(phase) && !options_.codec.empty()) {
      until_ = std::min(until_, timer_->next_step());
      if (options_.checkpoint_interval > 0)
        until_ = std::min(until_, (step_ / options_.checkpoint_interval + 1) * options_.checkpoint_interval);
    }
    if (stepper_) {
      previous_totals_ += stepper_->sums();
      carried_.codec_state = broadcast_codec_state(world_, stepper_->codec_state());
      carried_.updates = stepper_->updates();
      carried_.rounds = stepper_->rounds();
    }
    stepper_.reset();
    if (step_ == phase.first_step) {
      phase.start(model().parameters);
      if (step_ > 0) adjust_momentum(model(), phase.momentum, world_.size());
    }
    carried_.step = step_;
    carried_.until = until_;
    stepper_ =
        std::visit([&](auto& policy) { return make_stepper(*context_, policy, std::exchange(carried_, {})); },
                   phase.policy);
  }

  void take_step() {
    choose_stepper();
    test_.reset();
    averaged_ = std::vector<float>();
    const double begin = now();
    const bool stop = (environment_.stop_requested && environment_.stop_requested()) ||
                      (replica_->feed() != nullptr && replica_->feed()->ended());
    StepResult result = stepper_->advance(stop, next_common_step());
    step_ = result.step;
    stopped_ = result.stop;
    const double end = now();
    step_seconds_.push_back(end - begin);
    longest_step_ = std::max(longest_step_, Seconds(end - begin));
    epoch_seconds_ += end - begin;
    communication_seconds_ += result.waited;
    summary_.waited.ranks += result.waited;
    if (placement_) summary_.sent_in_step = static_cast<double>(result.sent_bytes);
    if (layout_selector_ && !stopped_ && step_ < total_steps()) adapt_layout(end - begin);
    if (world_.rank() != 0) return;
    if (options_.log_steps) {
      const std::uint64_t sent = world_.state().traffic().bytes;
      result.sent_bytes += sent - std::exchange(sent_bytes_, sent);
      output_.logs().step(result, end - begin);
    }
    environment_.reporter.step(step_, total_steps());
  }

  /// Results of a test of the model.
  struct Test {
    double loss = 0;  ///< mean over the test set
    double accuracy = 0;
  };

  /// Tests the model, if that was not done after this step. Each rank uses its part of the test set. Sums of
  /// float64 in canonical order are the same on all ranks.
  const Test& test() {
    if (test_) return *test_;
    if (!stepper_->replicas_equal()) averaged_ = stepper_->averaged_model(*context_);
    context_->compute_lock->acquire();
    const SampleTotals part = replica_->test(averaged_);
    context_->compute_lock->release();
    double sums[2] = {part.loss, part.correct};
    world_.allreduce(std::span<double>(sums), Op::sum, {.name = "evaluation"});
    const auto samples = static_cast<double>(replica_->data().test.samples());
    return test_.emplace(Test{.loss = sums[0] / samples, .accuracy = sums[1] / samples});
  }

  void end_epoch(bool last) {
    const std::size_t steps = replica_->steps_per_epoch();
    EpochMetrics metrics{.epoch = (step_ + steps - 1) / steps, .step = step_};
    SampleTotals sums = stepper_->sums();
    sums += std::exchange(previous_totals_, {});
    metrics.train_loss = sums.loss / sums.samples;
    metrics.train_accuracy = sums.correct / sums.samples;
    metrics.rate = static_cast<double>(replica_->rate(step_));
    auto middle = step_seconds_.begin() + static_cast<std::ptrdiff_t>(step_seconds_.size() / 2);
    std::nth_element(step_seconds_.begin(), middle, step_seconds_.end());
    metrics.step_seconds = *middle;
    metrics.communication_fraction = epoch_seconds_ > 0 ? communication_seconds_ / epoch_seconds_ : 0;
    metrics.samples_per_second = epoch_seconds_ > 0 ? sums.samples / epoch_seconds_ : 0;
    metrics.test_loss = test().loss;
    metrics.test_accuracy = test().accuracy;
    metrics.train_rmse = rmse(replica_->data().format, metrics.train_loss);
    metrics.test_rmse = rmse(replica_->data().format, metrics.test_loss);
    metrics.advice = advice(options_, replica_->data(), metrics.train_loss, step_);
    summary_.last_epoch = metrics;
    step_seconds_.clear();
    epoch_seconds_ = communication_seconds_ = 0;
    output_.logs().metrics(json_of(metrics, replica_->classification()));
    output_.flush();
    if (world_.rank() == 0 && (last || metrics.epoch % std::max<std::size_t>(1, options_.log_interval) == 0))
      environment_.reporter.epoch(metrics, (total_steps() + steps - 1) / steps, replica_->classification());
  }

  /// Compares the model that all ranks have in common, and returns its hash.
  std::uint64_t replica_hash() {
    replica_->executor().save();
    if (placement_) return verify_parts(world_, *placement_, model());
    return verify_replicas(world_, averaged_.empty() ? model().parameters : averaged_);
  }

  Summary finish(double seconds) {
    summary_.checkpoint = output_.checkpoint();
    summary_.metrics = output_.metrics();
    summary_.replica_hash = replica_hash();
    if (placement_) summary_.largest_error = placement_->largest_error();
    summary_.steps = step_;
    summary_.ranks = static_cast<std::size_t>(world_.size());
    summary_.parameters = replica_->parameter_count();
    summary_.seconds = seconds;
    summary_.waited.jobs = context_->compute_lock->waited().count();
    summary_.classification = replica_->classification();
    summary_.stopped = stopped_ && step_ < total_steps();
    output_.logs().metrics(json_of(summary_));
    output_.flush();
    if (world_.rank() == 0) environment_.reporter.finished(summary_);
    agree_on_error(world_, output_.problem());
    return summary_;
  }

  Communicator& world_;
  TrainOptions options_;
  const TrainerEnvironment& environment_;
  RunOutput output_;
  std::string continuing_;                          ///< says what this run continues, for people
  std::unique_ptr<parallel::Placement> placement_;  ///< null if each rank has the whole model
  std::optional<Replica> replica_;
  std::optional<LayoutSelector> layout_selector_;  ///< only for --layout auto
  std::vector<sync::Phase> phases_;
  std::optional<StepContext> context_;
  std::optional<CheckpointTimer> timer_;
  std::size_t until_ = 0;  ///< last step of stepper_
  std::unique_ptr<Stepper> stepper_;
  StepperStart carried_;          ///< state from a checkpoint or from the previous stepper
  SampleTotals previous_totals_;  ///< sums of the current epoch from previous steppers
  std::size_t step_ = 0;
  std::optional<Test> test_;     ///< results after this step, if the model was tested
  std::vector<float> averaged_;  ///< the model that was tested, if replicas differ
  bool stopped_ = false;
  std::uint64_t sent_bytes_ = 0;
  Summary summary_;
  std::vector<double> step_seconds_;
  Seconds longest_step_{0};
  double epoch_seconds_ = 0;
  double communication_seconds_ = 0;
};

}  // namespace

Summary train(Communicator& world, const TrainOptions& options, const TrainerEnvironment& environment) {
  return Training(world, options, environment).run();
}

}  // namespace tutti::train
