#pragma once

#include <cstdint>
#include <vector>

#include "synchronizer/elastic/transfer_plan.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

class CatchUp;

/// The entry of a portable state that has the generation in which this rank has trained with it, if any.
inline constexpr const char* generation_name = "generation";

/// What a rank brings to a new generation, besides its state.
struct Arrival {
  bool counts = true;      ///< false if its state is from elsewhere, so that it is a newcomer
  bool is_ending = false;  ///< whether it is in Synchronizer::finish(), or knows of a rank that is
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
  std::uint64_t sent_bytes = 0;        ///< by this rank, on communicators other than Run::world
};

/// Brings the ranks of a new generation to one state of the run: gathers summaries, calls plan_transfer(),
/// sends, and commits. `own`, from Driver::save_portable(), and the tensors of `run` are this rank's state
/// from before. Both change only after the last message, so they are still complete if the function throws.
/// The exception is a callback of the program that throws while the tensors are written: `own` then becomes
/// the state of a newcomer.
///
/// Collective. If no rank needs a state, the transfer takes one round trip. It takes one more if the members
/// have already changed in this period, and one if ranks have to compare the hashes of large global models.
///
/// The *source* is the rank with the highest Run::version, and among those the one with the highest
/// step whose replica looks healthy. Ranks can differ in that, because a collective that fails on some of
/// them may complete on others. A rank keeps its own replica, optimizer and residuals if it has merged what
/// the source has merged. In bsp, that means the same parameters. All other ranks, such as newcomers, receive
/// the state of the source. The run continues at the highest step of any rank, so the step of a program never
/// goes back. Steps that a replica lacks after all this are its absences, and it gets no weight for them.
///
/// There is one exception. A rank on which a delayed exchange has failed may be ahead of the source, which
/// has merged that exchange. No other replica has the latest steps of such a rank. It therefore receives the
/// global model, but keeps its replica and optimizer, and merges the exchange late.
///
/// If the source has a global model and the model is large, the receivers get neither its replica nor its
/// optimizer state, which are three quarters of the bytes with Adam. They begin at the global model, which
/// they may have downloaded, or can compute from the record of the one exchange that they lack.
Transfer transfer_state(const Run& run, State& own, const Arrival& arrival);

/// Gives all ranks what SyncHooks::pack_state returns for the final model of rank 0. Collective.
void transfer_final_state(const Run& run);

}  // namespace tutti::synchronizer
