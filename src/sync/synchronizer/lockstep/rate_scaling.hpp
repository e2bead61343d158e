#pragma once

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Scales up Adam's learning rate in a short run, so that local steps are about as long as synchronous steps.
///
/// Adam divides each update by the root mean square of the gradient, which is dominated by noise. The
/// gradient of one replica has n times the variance of the mean over n replicas, so local updates are up to
/// √n times smaller than those of bsp. The automatic outer momentum compensates for this *shortfall*, but it
/// ramps up slowly, over GlobalModel::ramp_steps. During the ramp, the learning rate is multiplied by
///
///     clamp(√n / GlobalModel::automatic_gain(), 1, 2)
///
/// The upper bound limits the harm to a run whose learning rate is already high, or whose gradients have
/// little noise. For the same reason, the factor is applied only if the run is planned to end during the
/// ramp. If the length of the run is unknown, the factor is not applied, and is used only for a warning at
/// the end.
///
/// The factor does not depend on any tensor, so all shards of a replica compute the same factor without
/// communicating.
class RateScaling {
 public:
  explicit RateScaling(Run& run) : run_(run) {}

  /// Returns Request::rate_factor for the current step. `replicas` is the effective number of replicas in the
  /// last exchange, and `relative_batch` is this replica's batch size divided by the mean over the replicas.
  float next_factor(double replicas, double relative_batch);

  /// These functions save and restore the sums from which SyncStatistics::shortfall is computed.
  void save(State& own) const;
  void restore(const State& state);

 private:
  void update_statistics();

  Run& run_;
  double steps_ = 0;   ///< the local steps that this rank has taken during the ramp of the outer momentum
  double excess_ = 0;  ///< the sum of factor - 1 over those steps
};

}  // namespace tutti::synchronizer
