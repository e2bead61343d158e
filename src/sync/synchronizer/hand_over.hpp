#pragma once

#include <functional>
#include <optional>
#include <span>
#include <vector>

#include "methods/policies/policy.hpp"
#include "synchronizer/run.hpp"
#include "tutti/state.hpp"

/// A job with other ranks, another method or another codec cannot use the per-rank entries of a checkpoint,
/// and begins at the averaged model. What the old ranks had not sent yet must still reach the model, exactly
/// once. It is therefore converted into common entries for Synchronizer::restore():
///
/// - **Residuals of gradients** become a gathered state, which Reducer::restore() redistributes.
/// - **Residuals of deltas** become one *unsent update*, which is what the averaged model lacks. That model
///   already contains the sender's compression error and the deltas in flight, since both are in the
///   replicas. It lacks the residuals that a FragmentSum keeps, those that an exchange in flight has taken
///   from there, and the error of its own compressed allreduce.
namespace tutti::synchronizer {

/// What the ranks of a job have saved together.
struct SavedJob {
  /// The result of Synchronizer::save() for each rank, as State::for_rank() returns it.
  std::vector<State> ranks = {};
  /// Returns all parameters of a rank's replica, or without a rank those of the averaged model.
  std::function<std::vector<float>(std::optional<Rank>)> read_model;
  Op op = Op::average;  ///< ReducerOptions::op
};

/// Returns the entries to add to the common state. Does not communicate. Throws InvalidArgument if the states
/// do not fit each other or the model.
State hand_over(const SavedJob& job);

/// Returns the entries of the method in a state, for the stepper of `phase`. If the state has an unsent
/// update and that stepper exchanges deltas, the update becomes a leftover of its FragmentSums. Otherwise it
/// is added to the parameters.
State take_over(Run& run, const methods::Phase& phase, const State& state);

}  // namespace tutti::synchronizer
