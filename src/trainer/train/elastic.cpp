// Each generation is a run of its own, with a Setup and a TrainingLoop. It starts through the --resume path,
// from a checkpoint in rank 0's memory.
//
// Every rank takes such a checkpoint when its generation ends. Even after a failure it holds a completed
// step, because bsp changes parameters only after the sum has arrived. Ranks may then be one step apart, so
// Membership picks rank 0 among those with the highest step. Each rank keeps its copy until it has received
// the whole new state, because the sender may die halfway.
#include "train/elastic.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <memory>
#include <optional>
#include <span>
#include <utility>

#include "base/host.hpp"
#include "base/json.hpp"
#include "base/spelling.hpp"
#include "train/agreement.hpp"
#include "train/conflicts.hpp"
#include "train/training_loop.hpp"
#include "tutti/membership.hpp"

namespace tutti::train {
namespace {

/// Thrown to end Membership::run() when this process was asked to stop.
struct Leaving {};

/// Checks the options, and makes each generation that has no state read the output folder.
TrainOptions elastic_options(TrainOptions options) {
  require_combinable(options, 1);
  base::require(!options.output_dir.empty() && options.output_dir != new_run_folder,
                "--elastic needs an --output-dir, which is the same for all processes of the run");
  base::require(
      options.resume.empty() || options.resume == options.output_dir,
      "--resume {} cannot be used with --elastic, which always continues the run in its --output-dir; "
      "leave it out, or copy that run to {}",
      base::shell_word(options.resume), base::shell_word(options.output_dir));
  base::require(
      !options.overwrite,
      "--overwrite cannot be used with --elastic, since a process that starts late would replace the "
      "run; remove the folder {} first",
      base::shell_word(options.output_dir));
  options.resume = options.output_dir;
  options.inherited.clear();  // a newcomer is compared with the others before it has seen a checkpoint
  return options;
}

/// Loads the data before the process answers a roll call, so that the others neither wait for that nor share
/// its errors.
std::shared_ptr<Replica> load_replica(const TrainOptions& options) {
  const MemoryCheck memory(base::find_memory(), 1);
  auto replica = std::make_shared<Replica>(0, 1, options, memory);
  replica->require_memory(memory);
  return replica;
}

/// A hint if fewer ranks would be as fast: the rank with the most shards sets the pace.
std::string note_on_shards(std::size_t shards, Rank ranks) {
  if (shards == 0) return "";
  std::size_t max_shards = 0;
  for (Rank rank = 0; rank < ranks; ++rank)
    max_shards = std::max<std::size_t>(max_shards, shards_of_rank(shards, rank, ranks).count());
  const std::size_t fewer = std::bit_floor(static_cast<std::size_t>(ranks));
  const bool extra_ranks_help = max_shards * fewer < shards;
  if (std::cmp_equal(fewer, ranks) || extra_ranks_help) return "";
  return fmt::format("; with {} shards they are no faster than {}", shards, fewer);
}

/// This process in an elastic run.
class Member {
 public:
  Member(const TrainOptions& options, const TrainerEnvironment& environment, Rank expected_ranks,
         std::function<bool()> stops_run)
      : options_(elastic_options(options)),
        environment_(environment),
        stops_run_(std::move(stops_run)),
        replica_(load_replica(options_)),
        store_location_(options_.store.empty() ? options_.output_dir + "/members" : options_.store),
        members_(open_store(store_location_), membership_options(expected_ranks)) {}

  ElasticResult run() {
    try {
      members_.run(step_, [this](Communicator& group) { return train_generation(group); });
    } catch (const Leaving&) {
      save_state();
      return unfinished(step_ == 0 ? "this process has left the run"
                                   : fmt::format("this process has left the run after step {}", step_));
    } catch (const TimeoutError& error) {
      save_state();
      return unfinished(error.what());
    } catch (const std::exception&) {
      save_state();
      throw;
    }
    if (!members_.is_complete())
      return end_is_reported_ ? ElasticResult{} : unfinished("the run was stopped");
    if (end_is_reported_) return {.is_complete = true};
    return {
        .is_complete = true,
        .message = fmt::format("other processes have completed the run of the store '{}'", store_location_)};
  }

 private:
  MembershipOptions membership_options(Rank expected_ranks) {
    base::Settings identity = shared_settings(options_);
    identity.emplace_back("data of", replica_->data().identity());
    const std::size_t max_ranks =
        std::min({options_.shards > 0 ? options_.shards : options_.global_batch_size,
                  replica_->data().train.samples(), std::size_t{1} << 30});
    base::require(
        options_.min_ranks <= max_ranks,
        "--min-ranks {}: a step has work for at most {} ranks; see --shards and --global-batch-size",
        options_.min_ranks, max_ranks);
    return {.min_ranks = static_cast<Rank>(options_.min_ranks),
            .max_ranks = static_cast<Rank>(max_ranks),
            .expected_ranks = expected_ranks,
            .identity = base::lines_of(identity),
            .on_wait = [this](bool has_too_few) { wait(has_too_few); }};
  }

  bool is_asked_to_stop() const { return environment_.stop_requested && environment_.stop_requested(); }

  ElasticResult unfinished(std::string_view reason) const {
    return {.message = fmt::format("{}. To continue, repeat the command", reason)};
  }

  void wait(bool has_too_few) {
    if (is_asked_to_stop()) throw Leaving{};
    if (!has_too_few || std::exchange(has_reported_wait_, true)) return;
    save_state();
    environment_.reporter.decided(
        fmt::format("there are fewer than --min-ranks {} processes; waiting for more", options_.min_ranks));
  }

  /// Writes the state that this process has between two generations, unless the folder has one as new.
  void save_state() const {
    if (!state_) return;
    try {
      CheckpointStore(options_.output_dir, options_.keep, state_->find_real("best_test_loss"))
          .rescue(*state_);
    } catch (const Error& error) {
      environment_.reporter.decided(
          fmt::format("warning: step {} has no checkpoint: {}", step_, error.what()));
    }
  }

  /// A process that was left behind may outlive the others, and their checkpoints are newer then.
  bool has_newest_state() const {
    return state_ && position_of(*state_) >= newest_position(options_.output_dir);
  }

  void keep_state(State state, const TrainingLoop& loop) {
    step_ = state.integer("step");
    progress_ = loop.progress();
    if (step_ > 0) state_ = std::move(state);
  }

  /// Returns whether the run is complete.
  bool train_generation(Communicator& group) {
    has_reported_wait_ = end_is_reported_ = false;
    if (group.rank() == 0)
      environment_.reporter.decided(members_.change() + note_on_shards(options_.shards, group.size()));
    try {
      return resume_and_train(group);
    } catch (const base::PeerSystemError& error) {
      throw PeerLostError(error.what());
    } catch (const base::AgreedError& error) {
      // A full disk or a lack of descriptors ends only the process that has it.
      if (error.faulty_rank == group.rank()) throw SystemError(error.what());
      if (error.faulty_rank) throw PeerLostError(error.what());
      // Otherwise the spares would take over, and meet the same error.
      try {
        members_.end(false);
      } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the first error is the one to report
      }
      throw;
    }
  }

  bool resume_and_train(Communicator& group) {
    TrainOptions options = options_;
    std::optional<Resumed> resumed;
    Progress progress;
    if (on_any_rank(group, group.rank() == 0 && has_newest_state())) {
      resumed = resume_from_memory(group, state_.value_or(State()), options.output_dir);
      progress = progress_;
      group.broadcast(progress, 0, {.name = "progress of the run"});
    } else {
      resumed = read_resumed(group, options, environment_);
    }
    const std::size_t first_step = resumed ? resumed->checkpoint.integer("step") : 0;
    Setup setup(group, std::move(options), environment_, first_step, replica_);
    if (resumed && !resumed->is_from_memory && Checkpointer(setup).check_resumed(*resumed)) {
      end_is_reported_ = true;
      return true;
    }
    TrainingLoop loop(setup, resumed, progress);
    const bool drops_codec_state =
        resumed && !options_.codec.empty() && resumed->checkpoint.part("codec/").empty();
    report_start(setup, first_step, drops_codec_state);
    resumed.reset();
    state_.reset();
    try {
      return train(group, loop);
    } catch (const std::exception& error) {
      const auto* const common = dynamic_cast<const base::AgreedError*>(&error);
      if (common != nullptr && !common->faulty_rank) throw TrainingFailed(error.what());
      setup.output().flush();
      keep_state(loop.copy_state_alone(), loop);
      throw;
    }
  }

  void report_start(Setup& setup, std::size_t step, bool drops_codec_state) {
    if (setup.world().rank() != 0) return;
    if (drops_codec_state)
      environment_.reporter.decided(
          "the state of the codec, such as its residuals, is lost and starts from scratch");
    const base::Json line{{"event", "generation"},
                          {"generation", members_.generation()},
                          {"step", step},
                          {"ranks", setup.world().size()},
                          {"change", members_.change()},
                          {"drops_codec_state", drops_codec_state}};
    setup.output().logs().journal(line.dump());
    setup.output().flush();
  }

  void finish(TrainingLoop& loop) {
    loop.finish();
    keep_state(loop.copy_state_alone(), loop);  // a rank may still die before the store knows of the end
  }

  bool train(Communicator& group, TrainingLoop& loop) {
    loop.take_steps([this] { return members_.someone_waits() || is_asked_to_stop(); });
    if (loop.is_complete()) {
      finish(loop);
      end_is_reported_ = true;
      return true;
    }
    // A step carries one flag only, so the ranks now tell each other why it was set.
    const bool leaves = is_asked_to_stop();
    Rank counts[2] = {leaves ? 1 : 0, leaves && stops_run_() ? 1 : 0};
    group.allreduce(counts, Op::sum, {.name = "ranks that leave"});
    const auto [leaving, stopping] = counts;
    if (stopping > 0) {
      finish(loop);
      end_is_reported_ = members_.end(false) && group.rank() != 0;
      return false;
    }
    // The others may get their signal a moment later, so a rank leaves only after a checkpoint.
    keep_state(loop.pause(leaving > 0), loop);
    if (!leaves) return false;
    state_.reset();
    throw Leaving{};
  }

  const TrainOptions options_;
  const TrainerEnvironment& environment_;
  const std::function<bool()> stops_run_;
  const std::shared_ptr<Replica> replica_;
  const std::string store_location_;
  Membership members_;

  // The state between generations. During training it lives in `replica_`.
  std::optional<State> state_;
  std::uint64_t step_ = 0;
  Progress progress_;

  bool has_reported_wait_ = false;
  bool end_is_reported_ = false;  ///< by rank 0 of this process's generation
};

}  // namespace

ElasticResult train_elastic(const TrainOptions& options, const TrainerEnvironment& environment,
                            Rank expected_ranks, const std::function<bool()>& stops_run) {
  return Member(options, environment, expected_ranks, stops_run).run();
}

}  // namespace tutti::train
