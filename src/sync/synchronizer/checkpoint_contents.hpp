#pragma once

#include <string>

#include "synchronizer/run.hpp"
#include "tutti/state.hpp"
#include "tutti/synchronizer.hpp"

/// What Synchronizer::checkpoint() stores. Besides the entries of the layer `checkpoints`, a checkpoint has:
///
///     format/…             the kind "checkpoint", its version and the release
///     setting              the resolved method and codec
///     elastic              1 if a member of an elastic run has saved it, otherwise 0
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
/// resumes from the common entries.
namespace tutti::synchronizer {

/// The ranks that save together, and what they save.
struct CheckpointJob {
  Synchronizer& sync;
  const Run& run;
  Communicator& ranks;  ///< in an elastic run, only the ranks of this member
};

/// Returns the common entries on rank 0, and adds those of this rank to `own`. Collective.
State collect_checkpoint(const CheckpointJob& job, const State& program_state, State& own);

/// Brings a State that has just been loaded to the current version of the format. Throws NewerFormat, or
/// InvalidArgument if Synchronizer::checkpoint() has not written it.
void upgrade_checkpoint(State& checkpoint);

struct RestoredCheckpoint {
  State program_state;
  std::string remark;  ///< on rank `source`, what to append to the message about the resumed run
};

/// Gives all ranks their tensors and their state from a checkpoint that only rank `source` has. Collective.
RestoredCheckpoint restore_checkpoint(const CheckpointJob& job, State checkpoint, Rank source);

}  // namespace tutti::synchronizer
