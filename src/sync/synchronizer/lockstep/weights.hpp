#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "synchronizer/lockstep/divergence_check.hpp"

/// The weight of each replica in the average of the deltas. DiLoCo uses a plain mean. Here, replicas may have
/// different batch sizes, may skip steps, and may join or leave between two exchanges, so the average is
///
///     Σ factor · delta  /  Σ factor · presence
///
/// - The *factor* is the replica's share of the samples, in the steps for which it was present, times the
///   number of ranks, times the square of its pace. It is 1 in a job with fixed members, equal batch sizes
///   and no skipped steps. Each rank multiplies its delta by its factor before sending.
/// - The *presence* is the fraction of the steps since the last exchange for which the replica was present.
///   It is below 1 for a newcomer, which starts from the global model in the middle of a period, and for a
///   straggler that a new generation has moved ahead to the step of the other members.
///
/// **Presence.** With these weights, each step of the run counts once, and the replicas that were present in
/// a step share it in proportion to their samples, as in synchronous SGD. Dividing the plain sum by the sum
/// of the presences would move the model equally far if all steps were equally long. But the first steps of a
/// newcomer are its longest, and with n newcomers that formula would amplify them up to n times.
///
/// **Pace.** A slow replica takes fewer steps, so its delta is shorter. With equal weights, such deltas would
/// dilute the progress of the fast replicas. Scaling them up would overshoot in directions of high curvature,
/// where every replica reaches the minimum within a few steps. Weighting by the square of the pace avoids
/// both problems. The price is that data which only a slow replica sees gets little weight.
///
/// **Overshoot.** A replica with a low presence may also have reached such a minimum, and then its delta is
/// longer than its presence suggests. The squared norm of a random walk is proportional to its number of
/// steps, so the norm of a delta implies a number of steps. The presence is raised, to at most 1, until
///
///     presence · pace  ≥  (norm / largest norm)² · the largest presence · pace of any replica
///
/// Deltas of equal length thus get their ordinary weighted mean. This matters most in the last exchange of a
/// run, because no later exchange corrects an overshoot.
namespace tutti::synchronizer {

/// What a rank knows about its own recent steps.
struct OwnSteps {
  std::uint64_t last_with_data = 0;  ///< the last step with data, even if the rank skipped it
  /// A moving average of Run::relative_batch() over about one period; 0 before the first step.
  float batch = 0;
  StepTimer replica_allreduce = {};  ///< times the gradient allreduce within a replica of several ranks

  /// Returns the weight that this replica gets for its batch size. The weight is always positive.
  float weight(const Run& run) const {
    if (run.has_weighted_steps()) return 1;
    if (batch > 0) return batch;
    return run.batch_size.own > 0 ? run.relative_batch() : 1;
  }
};

/// Sets the factor and the presence in this rank's report, for the steps after `since`. The report must
/// already contain the pace. Steps for which no current member was present are ignored.
void set_weight(DeltaReport& report, const Run& run, const OwnSteps& own_steps, std::uint64_t since);

/// The combined weight of the ranks that are included in an exchange.
struct Weights {
  Rank ranks = 0;       ///< the included ranks that have had data
  double replicas = 0;  ///< the effective number of replicas, each counted as presence · pace
  /// The denominator of the formula above. A rank without data may still send what its codec has held back.
  /// Such a rank counts by the norm of that remainder, relative to the median delta.
  double divisor = 0;
};

/// Combines the reports of the ranks for which `is_included` is true. All fields of the result are 0 if none
/// of these ranks has had data.
Weights weights_of(std::span<const DeltaReport> reports, const std::vector<bool>& is_included,
                   const ReplicaMap& replicas);

}  // namespace tutti::synchronizer
