#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "checkpoints/directory.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Implements Synchronizer::checkpoint() and resume() with Synchronizer::save(), Synchronizer::restore() and
/// the layer `checkpoints`. A checkpoint has these entries:
///
///     step                 the number of completed steps
///     replicas             the number of ranks that have saved together
///     run_id               a random number that identifies the run, also after it is resumed
///     run_number           grows when the run goes back to an earlier step
///     setting              the method, the codec, and whether the run is elastic
///     tensors              one line that describes each tensor
///     model/NAME           the parameters of the averaged model, in the program's types
///     buffer/INDEX         the buffers of the averaged model
///     optimizer/INDEX      the optimizer state of rank 0
///     sync/…               the entries of save() that are common to all ranks
///     rank/R/sync/…        the other entries of save() on rank R
///     rank/R/program/…     the program state of rank R
///     rank/R/model/NAME …  the tensors of rank R that differ from the common ones, in fp32
///
/// Under bsp, the file therefore holds the model only once. A job with another method or number of ranks
/// resumes from the common entries. Only the run with the same `run_id` may write to the directory again.
/// Checkpoints are ordered by `run_number` first, so those written after going back count as newer.
class Checkpointer {
 public:
  /// The ranks that save together, and what they save.
  struct Job {
    Synchronizer& sync;
    const Run& run;
    Communicator& ranks;  ///< in an elastic run, only the ranks of this member
  };

  void save(const Job& job, const std::string& directory, const State& program_state);
  std::optional<State> resume(const Job& job, const std::string& directory);

 private:
  void require_own_directory(const Job& job, const std::filesystem::path& folder) const;
  void follow_later_checkpoint(const Job& job, const std::filesystem::path& folder);
  State collect(const Job& job, const State& program_state, State& own) const;

  std::uint64_t run_id_ = 0;      ///< 0 before the first checkpoint, unless the run was resumed
  std::uint64_t run_number_ = 0;  ///< only the value on rank 0 is used
  bool has_resumed_ = false;      ///< whether resume() has returned, with or without a checkpoint
  /// The directories that this Synchronizer has resumed from or written to, each with the position of its
  /// newest checkpoint at that time. If the position has changed since, another job writes to the directory.
  std::map<std::filesystem::path, std::optional<checkpoints::CheckpointPosition>> known_;
};

}  // namespace tutti::synchronizer
