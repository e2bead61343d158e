#pragma once

#include <cstdint>
#include <vector>

#include "synchronizer/elastic/transfer_plan.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

class CatchUp;

/// The key, in a portable state, of the last generation in which this rank has trained. It may be missing.
inline constexpr const char* generation_name = "generation";

/// What a rank brings to a new generation, besides its state.
struct Arrival {
  /// False if the roll call has rejected the state as that of another run. The rank then counts as a
  /// newcomer.
  bool has_valid_state = true;
  bool is_ending = false;  ///< whether this rank is in finish(), or knows that another is
  CatchUp* downloaded = nullptr;
  LastMerge last_merge = {};
  PendingMerge pending_merge = {};
  std::uint64_t samples = 1;  ///< see Attendance
  ExchangeCounts exchanges = {};
  bool has_data = true;
};

struct Transfer {
  TransferPlan plan;
  std::vector<Attendance> attendance;  ///< by rank
  std::uint64_t sent_bytes = 0;        ///< by this rank, outside of Run::world
};

/// Brings all ranks of a new generation to one state of the run, like live recovery in torchft. The function
/// gathers a StateSummary from each rank, calls plan_transfer(), sends the state, and commits it. Collective.
///
/// This rank's previous state consists of `own`, from Driver::save_portable(), and the tensors of `run`. Both
/// change only after the last message has arrived, so they are intact if the function throws. The one
/// exception is a callback of the program that throws while the tensors are being written. `own` is then
/// reset to the state of a newcomer.
///
/// **Who sends.** Ranks can arrive with different models, because a collective that fails on some ranks may
/// complete on others. The *source* is the rank with the highest Run::version. Among such ranks, it is the
/// one with the highest step whose replica looks healthy.
///
/// **Who receives.** A rank keeps its replica, optimizer state and residuals if it has merged the same
/// exchanges as the source. Under bsp, this means that it has the same parameters. All other ranks, such as
/// newcomers, receive the state of the source, except in a *late merge*: a rank on which a delayed exchange
/// has failed may have taken more steps than the source, which has merged that exchange. No other replica
/// contains those steps. The rank therefore receives the global model, but keeps its replica and optimizer
/// state, and completes the merge itself.
///
/// **What is sent.** If the source has a global model and the model is large, the receivers start from the
/// global model. They get neither the source's replica nor its optimizer state, which with Adam would be
/// three quarters of the bytes. Even the global model is not sent if all receivers have downloaded it, or can
/// compute it from the record of the one exchange that they have missed.
///
/// All ranks continue with the setting of the source. Their programs have passed the same setting, but the
/// source may have kept further options from a checkpoint that a newcomer has never seen.
///
/// The run continues at the highest step of any rank, so a program never sees its step go back. The steps
/// that a replica has not taken up to there become its absences, which lower its weight in the next exchange.
///
/// If no rank needs a state, the transfer takes one round trip. It takes one more if the members have already
/// changed in this period, one more if the ranks must compare the hashes of large global models, and one more
/// if their settings differ.
Transfer transfer_state(const Run& run, State& own, const Arrival& arrival);

/// Calls SyncHooks::pack_state for the final model on rank 0, and unpack_state with the result on all other
/// ranks. Collective.
void transfer_final_state(const Run& run);

}  // namespace tutti::synchronizer
