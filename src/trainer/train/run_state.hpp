#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "sync/policy.hpp"
#include "train/checkpoint.hpp"
#include "train/resume.hpp"
#include "train/stepper.hpp"
#include "tutti/communicator.hpp"
#include "tutti/reducer.hpp"

namespace tutti::train {

/// Returns the arrays of this rank: parameters, optimizer state, and the state of the synchronization method.
/// With `only_different`, leaves out the arrays of the method that are equal on all ranks.
Checkpoint state_of_run(Model& model, sync::Phase& phase, std::size_t step, bool only_different = false);

/// Describes the optimizer state for ranks that do not continue from their own; see RankStates. The arguments
/// must outlive the result.
Checkpoint::RemoteArrays common_optimizer(const StepContext& context, Stepper& stepper);

/// Copies the arrays of a checkpoint. If another synchronization method has written it, it has no state for
/// the current one. Throws InvalidArgument if another array is missing.
void take_arrays(const Checkpoint& found, const std::string& path, Model& model, sync::Phase& phase);

/// Starts the phase with the arrays of a checkpoint that only one rank has. They are sent piece by piece, and
/// with `placement` each rank keeps only its part. Collective. Throws AgreedError if take_arrays() would
/// throw.
void receive_arrays(Communicator& world, const Resumed& resumed, Model& model, sync::Phase& phase,
                    const parallel::Placement* placement);

/// Changes the momentum as a new phase of a run with so many ranks requires. A step with the gradient of one
/// rank is not comparable to one with the average of all.
void adjust_momentum(Model& model, sync::MomentumPolicy policy, Rank ranks);

/// Adds the states of all ranks to the checkpoint that rank 0 writes.
class RankStates {
 public:
  /// `own` is the state of this rank. `common` describes the same model for all ranks; its function is called
  /// on all ranks together. Both must stay unchanged until finish() returns. Collective.
  RankStates(Communicator& world, const Checkpoint& own, Checkpoint::RemoteArrays common);

  /// Adds only `common`, and no states of single ranks.
  RankStates(Communicator& world, Checkpoint::RemoteArrays common)
      : world_(world), common_(std::move(common)) {}

  /// Adds `common` and all states to a checkpoint, which can then be written several times. They replace
  /// arrays of the same name. Call it on rank 0 only.
  void add_to(Checkpoint& checkpoint);
  /// Rank 0 calls it when the checkpoint is written. On other ranks it sends their states until then.
  void finish();

 private:
  bool announce(bool writes);
  void send(const base::ByteWriter& write);

  Communicator& world_;
  std::optional<EncodedCheckpoint> own_;
  Checkpoint::RemoteArrays common_;
  std::vector<std::uint64_t> bytes_;  ///< size of each rank's state; empty without them
};

/// Returns the state of this rank from a checkpoint, which only rank `source` needs to have completely.
/// Collective. Throws AgreedError. `path` is used only in the error message.
Checkpoint receive_state(Communicator& world, const Checkpoint& found, const std::string& path,
                         Rank source = 0);

/// Returns the codec state of rank 0 on all ranks, as Reducer::restore() needs it. Collective.
ReducerState broadcast_codec_state(Communicator& world, ReducerState codec_state);

}  // namespace tutti::train
