#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "base/state.hpp"
#include "tutti/communicator.hpp"

/// How the ranks of a job write one checkpoint and read it again. Nodes need not share a directory, since
/// only one rank accesses the file.
namespace tutti::checkpoints {

/// Streams the state of every rank into the checkpoint that rank 0 writes, so that rank 0 never holds all
/// states in memory.
///
/// Only rank 0 knows how often the file is written, since it retries after I/O errors. Before each attempt,
/// rank 0 broadcasts `true`, and all ranks stream their state in rank order. The other ranks loop in finish()
/// until rank 0 also calls finish() and broadcasts `false`.
class RankStates {
 public:
  /// `own` is the state of this rank. `common` describes the arrays that are the same on all ranks, and its
  /// function is called on all ranks together. Both must stay unchanged until finish() returns. Collective.
  RankStates(Communicator& world, const State& own, base::StreamedArrays common);

  /// Adds only `common`, and no states of single ranks.
  RankStates(Communicator& world, base::StreamedArrays common) : world_(world), common_(std::move(common)) {}

  /// Adds the small entries of all ranks to a checkpoint. Returns the arrays of `common` and of all ranks,
  /// which can be streamed several times. Call it on rank 0 only.
  base::StreamedArrays add_to(State& checkpoint);
  /// Rank 0 calls it after writing. The other ranks call it right away, and serve rank 0 until then.
  void finish();

 private:
  bool announce(bool writes);
  void send(const base::ByteWriter& write);

  Communicator& world_;
  base::StreamedArrays common_;
  std::vector<State::Array> own_arrays_;  ///< the arrays that this rank streams
  std::vector<std::uint64_t> bytes_;      ///< what each rank streams; empty without states of ranks
  /// On rank 0, one State per rank. It has the rank's small entries under "kept/", and the lengths of the
  /// rank's streamed arrays under "streamed/".
  std::vector<State> outlines_;
};

/// Returns the entries that this rank owns in a checkpoint, which only rank `source` needs to have.
/// Collective.
State receive_state(Communicator& world, const State& found, Rank source = 0);

}  // namespace tutti::checkpoints
