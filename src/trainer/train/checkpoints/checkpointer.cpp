#include "train/checkpoints/checkpointer.hpp"

#include <span>
#include <utility>

#include "base/host.hpp"
#include "codecs/codec.hpp"
#include "reducer/codec_autotuner.hpp"
#include "train/agreement.hpp"
#include "train/checkpoints/run_state.hpp"
#include "train/checkpoints/survivors.hpp"
#include "train/layouts/placement.hpp"

namespace tutti::train {

/// A checkpoint of the current state in host memory. It borrows the model's arrays.
Checkpoint Checkpointer::snapshot(std::size_t step) {
  Checkpoint checkpoint = state_of_run(setup_.model(), step);
  checkpoint.identity = values_of(setup_.options(), Agreement::checkpoint);
  checkpoint.options = values_of(setup_.options(), Agreement::replay);
  checkpoint.format = to_json(setup_.replica().data().format);
  checkpoint.options.emplace_back("--data", setup_.options().data);
  // The options alone do not identify these: files may have been renamed or changed.
  checkpoint.identity.emplace_back("model", setup_.model().name);
  checkpoint.identity.emplace_back("data", setup_.replica().data().identity());
  return checkpoint;
}

std::optional<Summary> Checkpointer::check_resumed(const Resumed& resumed) {
  agreed(setup_.world(), [&] { require_same_identity(resumed.checkpoint, snapshot(0), resumed.path); });
  if (resumed.checkpoint.step < setup_.replica().total_steps()) return std::nullopt;
  return report_complete(resumed);
}

/// The attempt that wrote the checkpoint may have failed before it could print the hash.
Summary Checkpointer::report_complete(const Resumed& resumed) {
  const std::size_t step = resumed.checkpoint.step;
  Summary summary;
  if (const auto parameters = find_array(resumed.checkpoint, "parameters"))
    summary.replica_hash = hash_of_parameters(*parameters);
  setup_.world().broadcast(summary.replica_hash, resumed.source, {.name = "hash"});
  const std::string place = place_of(resumed);
  if (setup_.world().rank() == 0)
    setup_.environment().reporter.started(fmt::format(
        "nothing is left to train: {} was written after step {}, and this run ends after {}; to train "
        "longer, increase --epochs or --steps\nthe model has the hash {:016x}",
        place, step, setup_.replica().total_steps(), summary.replica_hash));
  summary.steps = step;
  summary.checkpoint = resumed.path;
  return summary;
}

StepperStart Checkpointer::load(const Resumed& resumed) {
  receive_arrays(setup_.world(), resumed, setup_.model(), setup_.placement());
  agreed(setup_.world(), [&] { setup_.replica().executor().load(); });
  return {.step = resumed.checkpoint.step,
          .updates = resumed.checkpoint.optimizer_steps,
          .codec_state = resumed.checkpoint.codec_state,
          .arrays = receive_method_arrays(setup_.world(), resumed)};
}

std::string Checkpointer::describe(const Resumed& resumed) {
  const Checkpoint& found = resumed.checkpoint;
  std::string text = fmt::format(", continuing after step {} of {}{}{}", found.step, place_of(resumed),
                                 resumed.options.empty() ? "" : " with ", resumed.options);
  if (found.replicas > 0 && !restores_rank_states(found))
    text += fmt::format(
        "; it was written by {} ranks with --sync {}, so all ranks start from the model that was tested",
        found.replicas, option_in(found, "--sync"));
  return text;
}

/// Names the file of a checkpoint, and its host unless rank 0 has it.
std::string Checkpointer::place_of(const Resumed& resumed) {
  if (resumed.source == 0) return fmt::format("'{}'", resumed.path);
  return fmt::format("'{}' on rank {} ({})", resumed.path, resumed.source,
                     broadcast_string(setup_.world(), base::host_name(), resumed.source));
}

/// Per-rank state is usable only with the same rank count and method.
bool Checkpointer::restores_rank_states(const Checkpoint& found) const {
  return found.replicas == setup_.world().size() && option_in(found, "--sync") == setup_.options().sync;
}

void Checkpointer::start(Stepper& stepper, const std::optional<Resumed>& resumed) {
  if (!resumed || !restores_rank_states(resumed->checkpoint)) return stepper.start(nullptr);
  const Checkpoint own = receive_state(setup_.world(), resumed->checkpoint, resumed->path, resumed->source);
  // A state without arrays is completed by the stepper.
  agreed(setup_.world(), [&] {
    if (!own.arrays.empty()) take_arrays(own, resumed->path, setup_.model());
  });
  stepper.start(&own);
}

void Checkpointer::open_output(const std::optional<Resumed>& resumed, std::size_t step) {
  if (setup_.options().output_dir.empty()) return;
  agreed(setup_.world(), [&] {
    if (setup_.world().rank() != 0) return;
    std::size_t writes = 1;
    if (setup_.options().checkpoint_interval > 0)
      writes += (setup_.replica().total_steps() - step) / setup_.options().checkpoint_interval;
    setup_.output().open(setup_.options(), resumed, snapshot(step), extra_checkpoint_bytes(), writes);
  });
  setup_.output().share(setup_.world(), setup_.options(), resumed);
}

/// Estimates the size of what snapshot() does not contain: the state of the method, and residuals and
/// replicas of all ranks.
std::uint64_t Checkpointer::extra_checkpoint_bytes() {
  const auto with_optimizer = static_cast<double>(1 + setup_.model().optimizer->state().size());
  const methods::Footprint footprint = setup_.footprint();
  double models = footprint.centers + footprint.replicas * with_optimizer;
  const std::string& codec = setup_.options().codec;
  const bool has_fixed_codec = !codec.empty() && !reducer::autotuning_error_class(codec);
  if (has_fixed_codec && codecs::make_codec(codec)->has_feedback()) models += setup_.world().size();
  const auto own = static_cast<double>(setup_.model().parameters.size());
  // snapshot() has only the block of this rank.
  const double missing = (static_cast<double>(setup_.replica().parameter_count()) - own) * with_optimizer;
  return static_cast<std::uint64_t>(sizeof(float) * (models * own + missing));
}

void Checkpointer::write(Stepper& stepper, Metrics& metrics, std::size_t step, bool last) {
  if (setup_.options().output_dir.empty()) return;
  const double test_loss = metrics.test(stepper).loss;
  setup_.output().note_test_loss(test_loss);
  setup_.replica().executor().save();
  Checkpoint common = snapshot(step);
  Checkpoint own = state_of_run(setup_.model(), step);
  std::optional<RankStates> states;
  if (stepper.save(common, own))
    states.emplace(setup_.world(), own, common_optimizer(setup_.context(), stepper));
  if (setup_.placement() != nullptr)
    states.emplace(setup_.world(), whole_arrays(*setup_.placement(), setup_.model()));
  if (setup_.world().rank() == 0) {
    common.test_loss = test_loss;
    if (!metrics.common_model().empty()) common.arrays.front().second = metrics.common_model();
    if (states) states->add_to(common);
    setup_.output().save(std::move(common), last, setup_.environment().stop_requested);
  }
  if (states) states->finish();
}

Checkpoint Checkpointer::copy_of(Checkpoint checkpoint) {
  setup_.replica().executor().save();
  setup_.output().add_history(checkpoint);
  return decode(EncodedCheckpoint(checkpoint).text(), "the state of this rank");
}

Checkpoint Checkpointer::copy_state(Stepper& stepper, std::size_t step) {
  Checkpoint common = snapshot(step);
  Checkpoint own = state_of_run(setup_.model(), step);
  stepper.save(common, own);
  // Only rank 0 has the codec state of all ranks, and it may be the one that leaves.
  common.codec_state = broadcast_without_arrays(setup_.world(), 0, common, "the state of rank 0").codec_state;
  return copy_of(std::move(common));
}

Checkpoint Checkpointer::copy_state_alone(Stepper& stepper, std::size_t step) {
  Checkpoint checkpoint = snapshot(step);
  stepper.save_alone(checkpoint);
  return copy_of(std::move(checkpoint));
}

void Checkpointer::save_after_failure(const std::exception& error, Stepper* stepper, std::size_t step,
                                      Seconds longest_step) {
  setup_.output().flush();
  // With a part of the model on each rank, the last checkpoint is the newest complete model.
  const bool has_whole_model = setup_.model().parameters.size() == setup_.replica().parameter_count();
  if (setup_.options().output_dir.empty() || !has_whole_model) return;
  const auto save = [&] {
    if (dynamic_cast<const DivergedAlone*>(&error) != nullptr) return true;
    Checkpoint checkpoint = snapshot(step);
    checkpoint.partial = stepper == nullptr || !stepper->save_alone(checkpoint);
    if (checkpoint.step == 0) return true;
    setup_.replica().executor().save();
    return setup_.output().rescue(std::move(checkpoint));
  };
  // All ranks notice a failed collective, at the end of their step.
  const bool collective_failed = dynamic_cast<const PeerLostError*>(&error) != nullptr ||
                                 dynamic_cast<const TimeoutError*>(&error) != nullptr ||
                                 dynamic_cast<const MismatchError*>(&error) != nullptr;
  if (collective_failed)
    save_on_lowest_survivor(setup_.world(), setup_.environment().clock, Seconds(10) + 2 * longest_step, save);
  else
    save_without_waiting(setup_.world(), save);
}

}  // namespace tutti::train
