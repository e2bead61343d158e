#pragma once

#include <string>
#include <vector>

#include "synchronizer/checkpoint_contents.hpp"

/// Moves the program's tensors into a checkpoint and back. checkpoint_contents.hpp lists their entries.
namespace tutti::synchronizer {

/// Returns a line for each tensor. A checkpoint can be resumed only if all lines are equal.
std::string describe_tensors(const Run& run);
void require_same_tensors(const State& found, const Run& run);

/// Returns the parameters in a checkpoint as one array.
std::vector<float> flat_parameters_in(const State& found, const Run& run);

/// Returns the tensors that all ranks share, on rank 0 only. Adds the tensors of this rank that differ from
/// the shared ones to `own`. Collective.
State collect_tensors(const CheckpointJob& job, State& own);

/// Removes the tensors that all ranks share.
State without_tensors(State checkpoint);

/// Writes all tensors of the program, after checking that none is missing. Those that `own` lacks come from
/// the checkpoint of rank `source`, in chunks, so no rank needs memory for a copy. Collective.
void load_tensors(const CheckpointJob& job, const State& checkpoint, Rank source, const State& own);

}  // namespace tutti::synchronizer
