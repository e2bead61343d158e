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

/// Averages the second moments of an optimizer such as Adam, beside an exchange of deltas.
///
/// Adam divides each step by the root of the second moment. If ranks have different data, their own moments
/// shrink the large gradients that should outvote the other ranks, and magnify the small ones. The mean of
/// their steps then no longer points along the mean gradient.
///
/// The moments are cut into as many equal parts as the model has fragments, and travel as bf16. With a delay,
/// a moment v has moved on from the value s that was sent, and the merge must keep that progress: on N ranks,
/// v becomes max(mean + v - s, v / N). Without a delay that is the mean. The floor keeps a moment positive if
/// it has decayed during the delay.
///
/// With β₂ = 0.999, a moment changes by only 0.1 % per step. That is below the resolution of bf16, so plain
/// rounding would lose the change in every exchange. All ranks therefore scale their moments by the same
/// pseudorandom factor, seeded with the step, and unscale the mean. The effect is like stochastic rounding.
///
/// Adam's bias correction divides a moment by 1 - β₂ᵗ, where t is the rank's own step count. On a slow rank
/// or a newcomer, t is small, so the corrected mean would be far too large and the updates far too small. If
/// the step counts differ and are still small, each rank therefore rescales the mean to the norm of the
/// moments that it has sent.
///
/// Ranks also allgather the norms of their moments. A rank with all-zero moments (it has had no data, or was
/// reset) is left out of the mean, and keeps its zeros. If any norm is not finite or is an outlier, every
/// rank keeps its own moments, because a huge mean would shrink the updates of all replicas to nearly zero.
class MomentExchange : private base::NonCopyable {
 public:
  /// `is_delayed` says that steps are taken between start() and merge(). Throws InvalidArgument if the
  /// program has no second moments.
  MomentExchange(const Run& run, std::size_t fragments, bool is_delayed);

  /// Collective. `scratch` is in Run::workspace(), and free again on return.
  void start(std::size_t fragment, Array<float>& scratch);
  /// Waits for the calls of start(), if there are any. Not collective.
  void wait();
  /// Writes the mean that wait() has received, if there is one.
  void merge(Array<float>& scratch);

  /// Keeps merge() from writing the mean that wait() has received.
  void discard() {
    mean_.resize(0);
    sent_.resize(0);
  }

  /// Adds a mean that has been received but not merged.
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
  /// The factor by which `mean_` is scaled. Empty if merge() rescales it to the norm in `own_`.
  std::optional<double> scale_;
  Sender own_;
  std::vector<Sender> senders_;
  bool has_seen_moments_ = false;  ///< whether any rank has reported a nonzero norm
  std::vector<Work> works_;        ///< destroyed first, since they use the other members
};

}  // namespace tutti::synchronizer
