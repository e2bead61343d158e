#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Gives Adam's local steps in a short run the length that they would have with bsp.
///
/// Automatic outer momentum makes up for the shortfall (shortfall.hpp), but only once it has risen. Until
/// then, the learning rate is multiplied by what is missing:
///
///     max(1, shortfall / GlobalModel::automatic_gain())
///
/// That harms a run whose rate is already high, so it is done only if the run is planned to end before the
/// momentum has risen. If the length is unknown, the factor is only measured, for a warning at the end.
///
/// Each replica follows its own moments, so nothing is sent. They are sampled at exchanges, where the host
/// waits for a GPU anyway. The last estimate is saved, since the moments of its step are gone.
class RateScaling {
 public:
  explicit RateScaling(Run& run);

  /// Returns Request::rate_factor for the step that Run::updates has just counted. `replicas` is the
  /// effective number in the last exchange, and `relative_batch` this replica's batch relative to the mean.
  float next_factor(double replicas, double relative_batch);

  /// Starts to copy a sample of the moments to the host, if one is due. `previous` is the step of the
  /// previous exchange.
  void before_exchange(std::uint64_t previous);
  /// Evaluates that sample. The host must have waited for Run::workspace() in between.
  void after_exchange();
  /// Call it after an optimizer step that no exchange follows. If the first exchange is far, it takes one
  /// sample before that, and waits for it.
  void after_step_without_exchange();

  void save(State& own) const;
  void restore(const State& state);

 private:
  bool is_applied() const { return run_.options.steps > 0; }

  void update_statistics();

  Run& run_;
  Array<float> sample_;
  std::shared_ptr<float> on_host_;
  std::size_t sampled_ = 0;  ///< values on their way to `on_host_`
  std::optional<double> signal_share_;
  double steps_ = 0;   ///< local ones, while the outer momentum rises
  double excess_ = 0;  ///< the sum of factor - 1 over those steps
};

}  // namespace tutti::synchronizer
