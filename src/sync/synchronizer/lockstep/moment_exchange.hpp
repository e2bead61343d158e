#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "base/range.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// Averages the second moments of an optimizer such as Adam over all ranks, alongside an exchange of deltas.
///
/// Adam divides each update by the square root of the second moment. If ranks have different data and each
/// uses its own moments, Adam shrinks the large gradients, which should dominate the mean, and magnifies the
/// small ones. The mean of the updates then no longer points along the mean gradient.
///
/// The moments are split into as many equal parts as the model has fragments, and are sent as bf16.
///
/// **Delay.** During a delayed exchange, a moment changes from the value s that was sent to a new value v,
/// and the merge must keep that change. On N ranks, v therefore becomes max(mean + v - s, v / N). Without a
/// delay, this is simply the mean. The lower bound keeps a moment positive if it has decayed during the
/// delay.
///
/// **Rounding.** With β₂ = 0.999, a moment changes by only 0.1 % per step. That is below the resolution of
/// bf16, so plain rounding would lose the change in every exchange. All ranks therefore scale their moments
/// by the same pseudorandom factor, seeded with the step, and unscale the mean. The effect is like stochastic
/// rounding.
///
/// **Bias correction.** Adam divides a moment by 1 - β₂ᵗ, where t is the rank's own step count. On a slow
/// rank or a newcomer, t is small, so the corrected mean would be far too large and the updates far too
/// small. If the step counts differ and are still small, each rank therefore rescales the mean to the norm of
/// the moments that it has sent.
///
/// **Outliers.** Ranks also allgather the norms of their moments. A rank with all-zero moments (it has had no
/// data, or was reset) is left out of the mean, and keeps its zeros. If any norm is not finite or is an
/// outlier, every rank keeps its own moments, because a huge mean would shrink the updates of all replicas to
/// nearly zero.
class MomentExchange : private base::NonCopyable {
 public:
  /// `is_delayed` is true if training continues between start() and merge(). Throws InvalidArgument if the
  /// program has no second moments.
  MomentExchange(const Run& run, std::size_t fragments, bool is_delayed);

  /// Starts averaging one part of the moments. `scratch` must be in Run::workspace(), and can be reused as
  /// soon as the function returns. Collective.
  void start(std::size_t fragment, Array<float>& scratch);
  /// Waits for the collectives that start() has begun, if there are any. Not collective.
  void wait();
  /// Writes the received mean to the optimizer state, unless there is none or it was discarded.
  void merge(Array<float>& scratch);

  /// Discards the received mean, so that merge() does nothing.
  void discard() {
    mean_.resize(0);
    sent_.resize(0);
  }

  /// Saves a mean that has been received but not yet merged.
  void save(State& own, std::string_view name) const;
  void restore(const State& state, std::string_view name, std::size_t fragment);

 private:
  struct Sender {
    double norm = 0;
    std::uint64_t updates = 0;  ///< optimizer steps so far
  };

  void select(std::size_t fragment);

  const Run& run_;
  Workspace& workspace_;
  std::size_t fragments_;
  bool is_delayed_;
  base::Range range_;     ///< of the part in flight, within Run::second_moments
  Array<bfloat16> mean_;  ///< empty if there is nothing to merge
  Array<float> sent_;     ///< this rank's moments at start(); empty without a delay
  /// The factor by which `mean_` is scaled. If it is empty, merge() instead rescales the mean to `own_.norm`.
  std::optional<double> scale_;
  Sender own_;
  std::vector<Sender> senders_;
  bool has_seen_moments_ = false;  ///< whether any rank has reported a nonzero norm
  std::vector<Work> works_;        ///< destroyed first, since they use the other members
};

}  // namespace tutti::synchronizer
