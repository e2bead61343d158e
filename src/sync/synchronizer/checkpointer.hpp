#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "checkpoints/directory.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Implements Synchronizer::checkpoint() and resume(), on top of save(), restore() and the layer
/// `checkpoints`.
///
/// | entries of a checkpoint | |
/// |---|---|
/// | `step`, `replicas` | completed steps; the number of ranks that have saved together |
/// | `run_id` | a random number that a run keeps when it is resumed; only that run may write to the directory
/// | | `run_number` | grows when a run goes back to an earlier step, so that its later checkpoints count as
/// newer | | `setting`, `tensors` | the method, the codec and the kind of job; a line for each tensor | |
/// `model/NAME`, `buffer/INDEX` | the averaged model, in the types of the program | | `optimizer/INDEX` | the
/// optimizer state of rank 0 | | `sync/…` | the common entries of save() | | `rank/R/sync/…`,
/// `rank/R/program/…` | the other entries of save() on rank R, and its program state | | `rank/R/model/NAME`
/// and so on | the tensors of rank R that differ from the common ones, in fp32 |
///
/// So the file has the model only once under bsp, and any job can continue from the common entries.
class Checkpointer {
 public:
  /// The ranks that save together, and what they save.
  struct Job {
    Synchronizer& sync;
    const Run& run;
    Communicator& ranks;  ///< in an elastic run, those of this member
  };

  void save(const Job& job, const std::string& directory, const State& program_state);
  std::optional<State> resume(const Job& job, const std::string& directory);

 private:
  void require_own_directory(const Job& job, const std::filesystem::path& folder) const;
  void follow_later_checkpoint(const Job& job, const std::filesystem::path& folder);
  State collect(const Job& job, const State& program_state, State& own) const;

  std::uint64_t run_id_ = 0;      ///< 0 before the first checkpoint, unless the run was resumed
  std::uint64_t run_number_ = 0;  ///< only that of rank 0 counts
  bool has_resumed_ = false;      ///< whether resume() has returned, with or without a checkpoint
  /// The directories that this Synchronizer has resumed from or written to, with the position that their
  /// checkpoint.tutti then had on this rank. Another position shows that a second job writes there.
  std::map<std::filesystem::path, std::optional<checkpoints::CheckpointPosition>> known_;
};

}  // namespace tutti::synchronizer
