#pragma once

#include <cstdint>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// Brings the ranks of a new generation to one state of the run. `own`, from Driver::save_portable(), and
/// the tensors of `run` are this rank's state from before. They change only after the last message, so if it
/// throws, they are still complete. Returns the bytes that this rank has sent on communicators other than
/// `run.world`. Collective.
///
/// The *source* is the rank whose model includes the most exchanges, and among those the one with the highest
/// step whose replica looks sound. Ranks can differ in that, because a collective that fails on some of them
/// may complete on others. A rank keeps its own replica, optimizer and residuals if it has merged what the
/// source has merged. In bsp, that means the same parameters. All other ranks, such as newcomers, receive the
/// state of the source. The run continues at the highest step of any rank, so the step of a program never
/// goes back.
std::uint64_t transfer_state(const Run& run, State& own);

/// Gives all ranks what SyncOptions::pack_state returns for the final model of rank 0. Collective.
void transfer_final_state(const Run& run);

}  // namespace tutti::synchronizer
