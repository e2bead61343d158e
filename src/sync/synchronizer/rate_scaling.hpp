#pragma once

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// The option scale-rate=on: scales up Adam's learning rate in a short run, so that local steps are about as
/// long as synchronous steps.
///
/// Adam divides each update by the root mean square of the gradient, which is dominated by noise. The
/// gradient of one replica has n times the variance of the mean over n replicas, so local updates are up to
/// √n times smaller than those of bsp. The automatic outer momentum compensates for this *shortfall*, but it
/// needs about 200 steps to reach its gain G. Until then, the learning rate is multiplied by
///
///     clamp(√n / (1 + G · step / 200), 1, 2)
///
/// This harms a run whose learning rate is already high, or whose gradients have little noise. The factor
/// is therefore applied only on request, and only in a run of fewer than 500 planned steps. Otherwise it
/// serves only to suggest the option.
///
/// The factor does not depend on any tensor, so all shards of a replica compute the same factor without
/// communicating.
class RateScaling {
 public:
  explicit RateScaling(Run& run) : run_(run) {}

  /// Whether a run has Adam, and is short or of unknown length.
  static bool suits(const SyncOptions& options);
  /// Suggests the option at the end of a run of unknown length, if the run has turned out to be short.
  static void advise_at_end(const Run& run);

  /// Returns Request::rate_factor for the current step. `replicas` is the effective number of replicas in the
  /// last exchange, and `relative_batch` is this replica's batch size divided by the mean over the replicas.
  float next_factor(double replicas, double relative_batch);

  /// These functions save and restore the sums from which SyncStatistics::shortfall is computed.
  void save(State& own) const;
  void restore(const State& state);

 private:
  void update_statistics();

  Run& run_;
  double steps_ = 0;   ///< the local steps that this rank has taken among the first 500
  double excess_ = 0;  ///< the sum of factor - 1 over those steps
};

}  // namespace tutti::synchronizer
