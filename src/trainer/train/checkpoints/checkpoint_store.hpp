#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <utility>

#include "base/log.hpp"
#include "base/state.hpp"
#include "train/checkpoints/checkpoint.hpp"

namespace tutti::train {

/// The checkpoints in the folder of a run:
/// - checkpoint.tutti is the newest
/// - checkpoint-STEP.tutti are older ones
/// - checkpoint-best.tutti has the lowest test loss; usually it is another name of one of these files
/// - checkpoint-diverged.tutti is a model that has diverged. It never replaces one of the others
/// - checkpoint-partial.tutti is newer than all of them, but lacks state; one rank wrote it after a failure.
/// A run
///   continues from it only if the user names it, and the next checkpoint removes it
///
/// A model has diverged if some parameters are not finite, or its test loss is above ten times the lowest
/// one.
class CheckpointStore {
 public:
  /// Keeps the `keep` newest checkpoints, plus the best one. `best_test_loss` carries over from a resumed
  /// run.
  CheckpointStore(std::string folder, std::size_t keep, std::optional<double> best_test_loss)
      : folder_(std::move(folder)), keep_(keep), best_test_loss_(best_test_loss) {}

  /// Writes a checkpoint with its `streamed` arrays, fills in its best_test_loss, and prunes
  /// old files. On SystemError, all earlier checkpoints are intact.
  void save(State checkpoint, const base::StreamedArrays& streamed = {});

  /// save() for the end of a run, when a failure would lose the model. Deletes older checkpoints to make
  /// room, then tries other folders, and retries for a few minutes or until `give_up` returns true. Throws
  /// SystemError if all that fails.
  void save_last(const State& checkpoint, const base::Log& log, const std::function<bool()>& give_up,
                 const base::StreamedArrays& streamed = {});

  /// Writes a checkpoint after a failure, unless the folder has one that is at least as new. Unlike save(),
  /// it needs no lock: several ranks may call it concurrently, even after the job has restarted. Evaluation
  /// needs all ranks, so `last_test_loss` comes from the previous checkpoint. Throws SystemError, or Error if
  /// the model has diverged.
  void rescue(const State& checkpoint, std::optional<double> last_test_loss = {}) const;

  /// Removes temporary files left by killed writers. The caller must hold the folder's lock.
  void remove_unfinished() const { checkpoints::remove_unfinished(folder_); }

  /// Path of the last checkpoint; empty if there is none.
  const std::string& newest() const { return newest_; }

  /// A message for the user if the last checkpoint has diverged or went to another folder; otherwise empty.
  const std::string& problem() const { return problem_; }

  bool has_diverged() const;

  /// Throws SystemError unless the folder has room for `writes` checkpoints of this size, allowing for
  /// pruning. `extra_bytes` covers codec state and replicas.
  void require_room(const State& checkpoint, std::uint64_t extra_bytes, std::size_t writes) const;

  /// Makes the next save() delete the checkpoints that are in the folder now, which belong to another run. It
  /// deletes them only after it has written the new one.
  void replace_all() { replaces_all_ = true; }

  /// Makes save() safe against concurrent writers, like rescue(). In an elastic run, a former rank 0 may wake
  /// up in the middle of saving an old step. The newest checkpoint is then also linked as
  /// checkpoint-STEP.tutti.
  void allow_other_writers() { has_other_writers_ = true; }

 private:
  void remove_all_but_newest() const;

  std::string folder_;
  std::size_t keep_;
  std::optional<double> best_test_loss_;
  bool replaces_all_ = false;
  bool has_other_writers_ = false;
  std::string newest_;
  std::string problem_;
};

/// Whether a checkpoint file is as new as checkpoint.tutti in its folder. A run that continued from an older
/// one there would replace the newer ones.
bool is_newest(const std::string& path);

/// Whether an elastic run that has ended after this step has nothing left to save in the folder: its final
/// model is the newest checkpoint, or was set aside as diverged, or a later run has gone on.
bool has_final_checkpoint(const std::string& folder, std::uint64_t step);

/// Returns a run number that is higher than those of all checkpoints in the folder.
std::uint64_t next_run_number(const std::string& folder);

/// Returns the folder that "latest" stands for: the run that was started last without --output-dir. Other
/// names stay as they are. Throws InvalidArgument.
std::string path_of_run(const std::string& run);

/// Calls checkpoints::search() for a checkpoint of `tutti train`.
CheckpointSearch search_checkpoint(const std::string& run);

/// A hint for the user if the folder has a partial checkpoint newer than `used`; otherwise empty.
std::string note_on_partial(const std::string& folder, std::optional<CheckpointPosition> used = {});

/// Throws InvalidArgument that says that `run` has no checkpoint. `note` is a result of note_on_partial().
[[noreturn]] void throw_no_checkpoint(const std::string& run, const std::string& note);

/// Reads the checkpoint that path_of_run() and search_checkpoint() find. Throws InvalidArgument if there is
/// none.
FoundCheckpoint find_checkpoint(const std::string& run);

}  // namespace tutti::train
