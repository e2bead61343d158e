#pragma once

#include <optional>
#include <string>

#include "checkpoints/directory.hpp"
#include "tutti/communicator.hpp"

namespace tutti::checkpoints {

/// The checkpoint from which a job continues.
struct Newest {
  Rank source = 0;  ///< the rank that has read the checkpoint
  Label label = {};
  /// Only `source` has the State. All ranks have the path, and a warning if a newer checkpoint is damaged.
  FoundCheckpoint found = {};
};

/// Finds the newest checkpoint that any node has in `run`, which is a directory or one file. Rank 0 reads its
/// newest checkpoint, and the other ranks then look only for a newer one. So with a shared directory, only
/// rank 0 reads a whole file. Collective.
///
/// Returns nothing only if no node has a trace of a run, so that the job may begin at step 0. Throws
/// InvalidArgument on all ranks, and changes no file, in these cases:
/// - all checkpoints are damaged, or the newest one is of a newer release
/// - a node knows of a newer checkpoint on a node that is not part of the job
/// - the nodes have checkpoints of two runs, of which neither was begun to overwrite the other
///
/// A worker that may still receive the model from other workers passes false for `has_all_nodes`, and calls
/// require_step_of_pointer() once it has joined them.
std::optional<Newest> find_newest(Communicator& world, const std::string& run, const CheckpointCheck& check,
                                  bool has_all_nodes = true);

/// Returns the non-empty string of the lowest rank that has one. Unless that is rank 0, the string is
/// prefixed with the rank and its node. Collective.
std::string first_nonempty_string(Communicator& world, const std::string& text);

}  // namespace tutti::checkpoints
