#pragma once

#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "train/stepper.hpp"
#include "tutti/reducer.hpp"

namespace tutti::train {

/// Throws InvalidArgument that names the option if --codec or one of its options is unknown.
void require_codec(const TrainOptions& options);
/// Throws InvalidArgument if the codec cannot be used with the synchronization method. Codecs compress only
/// gradients that are added up: error feedback corrects their errors later, but nothing would correct those
/// of parameters.
void require_coded_gradients(const TrainOptions& options, const std::vector<sync::Phase>& phases);

/// Whether --codec may keep arrays from step to step, such as residuals.
bool keeps_codec_state(const TrainOptions& options);

/// Describes the gradient of a model for a Reducer. If `tail` is not 0, a parameter with so many values is
/// added, which is never compressed.
std::vector<Reducer::Parameter> reducer_parameters(const model::Network<float>& network, std::size_t tail);
/// Returns the options for a Reducer that follow from the options of the run.
ReducerOptions reducer_options(const StepContext& context);

/// Adds up complete gradients across ranks, compressed by --codec. It is for synchronization methods in which
/// not all ranks compute their gradients at the same time. In lockstep, a Reducer is used directly, while
/// backward runs; the results have the same bits.
class CompressedSum {
 public:
  /// `tail` is the number of values after the gradient that are summed with it but never compressed.
  CompressedSum(const StepContext& context, std::size_t tail);

  /// Continues with the result of save(). For whole gradients, it must be the same on all ranks. Call it
  /// before the first sum.
  void restore(ReducerState saved) { codec_state_ = std::move(saved); }

  /// Returns whether sums are exact: there is no codec, and no residual of an earlier one.
  bool is_exact() const { return options_.codec.empty() && codec_state_.ranks == 0; }

  /// Starts to add up `values` over the ranks of a communicator, which must outlive this object. `values` is
  /// a whole gradient with its tail, or a part of one. Call the returned function to wait; then `values`
  /// contains the sum. Collective.
  std::function<void()> start(Communicator& ranks, std::span<float> values);

  /// Returns the codec state for a checkpoint. Collective. If parts of the gradient are added up over several
  /// communicators, each rank gets the state of those in which it is rank 0.
  ReducerState save();

 private:
  /// Returns the reducer for a communicator, which is created on first use.
  Reducer& reducer_of(Communicator& ranks, std::size_t count);

  std::vector<Reducer::Parameter> parameters_;
  std::size_t count_ = 0;  ///< number of values of a whole gradient with its tail
  ReducerOptions options_;
  ReducerState codec_state_;  ///< saved state for the first reducer
  bool whole_ = true;         ///< whether whole gradients are added up
  std::vector<std::pair<const Communicator*, std::unique_ptr<Reducer>>> reducers_;  ///< in order of first use
};

}  // namespace tutti::train
