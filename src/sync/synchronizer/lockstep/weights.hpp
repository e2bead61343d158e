#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "synchronizer/lockstep/replica_check.hpp"

/// How much a replica counts in an exchange. The mean of the deltas is
///
///     Σ factor · delta  /  Σ factor · presence
///
/// - The *factor* is the replica's part of the samples in the steps that it was present for, times the number
///   of ranks, times the square of its pace. So it is 1 in a fixed job with equal batches and paces. A rank
///   multiplies its delta by it before sending.
/// - The *presence* is the fraction of the steps since the last exchange that the replica was there for. A
///   newcomer that begins at the global model lacks the earlier steps, and a straggler those that a new
///   generation has jumped over.
///
/// So each step of the run counts once, and the replicas that were present share it by their samples, as in
/// bsp. Dividing by the presences alone would give the same distance. But it would multiply the first few
/// steps of n newcomers by up to n, and those steps are the longest.
///
/// With equal weights, the short deltas of slow replicas would dilute the steps of fast ones. Stretching them
/// instead would overshoot along directions of high curvature, where every replica reaches the minimum within
/// a few steps. The square of the pace avoids both, but gives little weight to data that only a slow replica
/// has.
///
/// A replica that lacks steps may have reached such a minimum too. The squared norm of a random walk grows
/// with its steps, so a delta counts as at least the steps that its norm implies. Its presence is raised, up
/// to 1, until
///
///     presence · pace  ≥  (norm / largest norm)² · the largest presence · pace of any replica
///
/// Equally long deltas thus get their plain weighted mean. That matters in the last exchange of a run, whose
/// overshoot nothing corrects.
namespace tutti::synchronizer {

/// What a rank knows about its own recent steps.
struct OwnSteps {
  std::uint64_t last_with_data = 0;  ///< even if the rank has skipped that step
  float batch =
      0;  ///< a moving average of Run::relative_batch() over about a period; 0 before the first step
  StepTimer replica_allreduce = {};  ///< of the waits for the gradient of a replica with several ranks

  /// The weight that the replica has for its samples. It is positive.
  float weight(const Run& run) const {
    if (run.has_weighted_steps()) return 1;
    if (batch > 0) return batch;
    return run.batch_size.own > 0 ? run.relative_batch() : 1;
  }
};

/// Sets the factor and the presence in this rank's report, which must already have its pace. They describe
/// the steps after `since`. Steps that no replica has, since their members have left, do not count.
void set_weight(DeltaReport& report, const Run& run, const OwnSteps& own_steps, std::uint64_t since);

/// The weight of some ranks in an exchange.
struct Weights {
  Rank ranks = 0;       ///< those of them that have had data
  double replicas = 0;  ///< how many of their replicas have taken an average step
  /// The denominator of the formula. A rank without data counts by the size of what its codec has left to
  /// send, relative to the median delta.
  double divisor = 0;
};

/// `counts` says for each rank whether it is included. All is 0 if none of these has had data.
Weights weights_of(std::span<const DeltaReport> reports, const std::vector<bool>& is_included,
                   const ReplicaMap& replicas);

}  // namespace tutti::synchronizer
