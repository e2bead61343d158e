#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "base/state.hpp"
#include "train/checkpoints/checkpoint.hpp"
#include "train/checkpoints/resume.hpp"
#include "train/steppers/stepper.hpp"
#include "tutti/communicator.hpp"

namespace tutti::train {

/// Returns the name of an array of the optimizer in a checkpoint.
std::string name_in_checkpoint(const model::StateArray& array);

/// Returns the arrays of this rank, borrowed: parameters and optimizer state.
State state_of_model(Model& model);

/// Describes the optimizer state for ranks that do not continue from their own; see RankStates. The arguments
/// must outlive the result.
base::StreamedArrays common_optimizer(const StepContext& context, TrainingStepper& stepper);

/// Copies parameters and optimizer state from a checkpoint. Throws InvalidArgument if an array is missing.
void take_arrays(const State& found, const std::string& path, Model& model);

/// take_arrays() for a checkpoint that only one rank has read. Arrays are broadcast in chunks; with a
/// `placement`, each rank keeps only its part. Collective. Throws AgreedError.
void receive_arrays(Communicator& world, const Resumed& resumed, Model& model,
                    const parallel::Placement* placement);

/// Streams the state of every rank into the checkpoint that rank 0 writes, so that it never holds them all.
///
/// Only rank 0 knows how often the file is written, since it retries after I/O errors. Before each attempt it
/// broadcasts `true`, and all ranks stream their state in rank order. The others loop in finish() until rank
/// 0 gets there too and broadcasts `false`.
class RankStates {
 public:
  /// `own` is the state of this rank. `common` describes the same model for all ranks; its function is called
  /// on all ranks together. Both must stay unchanged until finish() returns. Collective.
  RankStates(Communicator& world, const State& own, base::StreamedArrays common);

  /// Adds only `common`, and no states of single ranks.
  RankStates(Communicator& world, base::StreamedArrays common) : world_(world), common_(std::move(common)) {}

  /// Adds the small entries of all ranks to a checkpoint. Returns `common` and their arrays, which can be
  /// streamed several times. Call it on rank 0 only.
  base::StreamedArrays add_to(State& checkpoint);
  /// Rank 0 calls it after writing. The other ranks call it right away, and serve rank 0 until then.
  void finish();

 private:
  bool announce(bool writes);
  void send(const base::ByteWriter& write);

  Communicator& world_;
  base::StreamedArrays common_;
  std::vector<State::Array> own_arrays_;  ///< those that this rank streams
  std::vector<std::uint64_t> bytes_;      ///< what each rank streams; empty without states of ranks
  /// On rank 0, for each rank: its other entries under "kept/", and the lengths of those arrays under
  /// "streamed/".
  std::vector<State> outlines_;
};

/// Returns the entries that this rank owns in a checkpoint, which only rank `source` needs to have.
/// Collective.
State receive_state(Communicator& world, const State& found, Rank source = 0);

}  // namespace tutti::train
