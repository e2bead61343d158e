#pragma once

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Gives Adam's local steps in a short run about the length that they would have with bsp.
///
/// Adam divides each step by the root of the gradient's mean square, which is mostly noise. The gradient of
/// one of n replicas has n times the noise of their mean, so its steps are up to √n times shorter than those
/// of bsp. The automatic outer momentum makes up for that *shortfall*, but only once it has risen. Until
/// then, the learning rate is multiplied by
///
///     clamp(√n / GlobalModel::automatic_gain(), 1, 2)
///
/// The upper bound limits the harm to a run whose learning rate is already high, or whose gradients have
/// little noise. For the same reason, the factor is applied only if the run is planned to end before the
/// momentum has risen. If the length of the run is unknown, the factor only serves for a warning at the end.
///
/// The factor does not depend on any tensor, so all shards of a replica get the same one without a message.
class RateScaling {
 public:
  explicit RateScaling(Run& run) : run_(run) {}

  /// Returns Request::rate_factor for the current step. `replicas` is the effective number of replicas in the
  /// last exchange, and `relative_batch` is this replica's batch size divided by the mean over the replicas.
  float next_factor(double replicas, double relative_batch);

  /// Save and restore the sums behind SyncStatistics::shortfall.
  void save(State& own) const;
  void restore(const State& state);

 private:
  void update_statistics();

  Run& run_;
  double steps_ = 0;   ///< the local steps that this rank has taken while the outer momentum was rising
  double excess_ = 0;  ///< the sum of factor - 1 over those steps
};

}  // namespace tutti::synchronizer
