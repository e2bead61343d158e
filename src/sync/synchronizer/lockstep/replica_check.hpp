#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// What a rank tells all others about its delta of one fragment.
struct DeltaReport {
  /// How the delta compares with those of earlier exchanges.
  enum class Size : std::uint8_t {
    usual,
    unknown,     ///< there is no earlier exchange, or it is larger than all, but not far larger than old ones
    outlier,     ///< far larger, or not finite; it is bad unless the other ranks have changed as much
    seen_before  ///< far larger than recent ones, but no larger than an old one
  };

  float norm = 0;
  /// The largest norm among this rank's fragments, as last measured. Its data may not touch this one.
  float largest_norm = 0;
  float pace = 1;
  float factor = 1;  ///< by which the delta is multiplied in the sum; see weights.hpp
  float presence = 1;
  float step_seconds = 0;        ///< 0 unless the pace follows it, and there is a new measurement
  std::uint32_t idle_steps = 0;  ///< of the run, since the rank has run out of data
  std::uint8_t steps = 0;        ///< own steps since the fragment's last exchange; it saturates
  bool has_data = false;   ///< whether the rank has had data since then, even if it has skipped the steps
  std::uint8_t drops = 0;  ///< how often the replica has recently been dropped
  Size size = Size::usual;
};

/// Returns for each rank whether its delta is healthy; see ReplicaCheck.
std::vector<bool> find_healthy_ranks(std::span<const DeltaReport> reports, const ReplicaMap& replicas);

/// The entry of a saved state that counts a replica's drops. A newcomer does not inherit it.
inline constexpr const char* drops_name = "drops";

/// Finds diverged replicas, such as one whose GPU has produced a NaN or a huge value, and keeps them out of
/// the global model.
///
/// A delta is bad if it is not finite, or if its norm is more than 30 times both
/// - that of recent exchanges, which a rank checks by itself, and
/// - the median of the ranks of other replicas that have taken a step, scaled up if they have taken fewer.
///
/// Both refer to the fragment that changes most, since the data of some ranks may not touch an embedding or
/// an expert. Healthy runs reach a factor of about 13, with very uneven paces and data. A delta that is tiny
/// beside the model is never bad. Without another rank to compare with, neither is one of a size that the run
/// has had before, as at a warm restart of the learning rate. A rank with fewer steps may not have felt such
/// a restart yet, so it is no witness against a familiar delta. All ranks judge the same Reports, so they
/// agree without another message.
///
/// A diverged replica restarts from the global model, with a cleared optimizer. This stops accidents, but
/// neither a slow divergence nor an adversary.
class ReplicaCheck {
 public:
  /// Unless it `drops`, deltas of any size are accepted, and one that is not finite is an error.
  ReplicaCheck(Run& run, std::size_t fragments, bool drops);

  bool drops() const { return drops_; }

  /// The run has taken steps. Unless `restored` has the size of their deltas, this estimates it from
  /// `global_model`, which has all parameters.
  void assume_earlier_deltas(const State& restored, std::span<const float> global_model);

  /// This rank has taken an optimizer step.
  void count_step();

  /// Whether the norm of a fragment's delta has never been measured, although this rank has taken a step.
  bool lacks_norm(std::size_t fragment) const;
  void set_norm(std::size_t fragment, double norm);

  /// Describes this rank's delta, whose norm `measure` returns after waiting for Run::workspace().
  /// `global_model` is what that is measured from.
  DeltaReport report(std::size_t fragment, const std::function<double()>& measure,
                     std::span<const float> global_model, bool has_data);

  /// Throws on all ranks if no replica is healthy. Collective if it throws.
  void require_any_healthy(const std::vector<bool>& is_healthy) const;
  /// Also throws if a replica stays bad. In an elastic run only its rank does, and the others go on.
  void require_recoverable(std::span<const DeltaReport> reports, const std::vector<bool>& is_healthy) const;

  /// Records a completed exchange of a fragment.
  void record(std::size_t fragment, std::span<const DeltaReport> reports,
              const std::vector<bool>& is_healthy);

  /// Warns about the replicas that are not healthy.
  void warn_of_diverged(std::span<const DeltaReport> reports, const std::vector<bool>& is_healthy,
                        std::uint64_t step);
  /// Counts a drop of this rank's replica, and clears its optimizer. The caller replaces the parameters.
  void restart();

  /// Gives replicas that were dropped the buffers of a healthy one, since a NaN stays in a running mean
  /// forever. Collective. It cannot run in warn_of_diverged(): ranks without data call that later, so
  /// collectives would be mismatched.
  void repair_buffers();
  /// The same, also for a restart that the other ranks have not learned of yet.
  void repair_all_buffers();
  /// Returns for each rank whether it is healthy, and has no buffers that await a repair. If no rank is like
  /// that, it returns `is_healthy`. Collective.
  std::vector<bool> with_healthy_buffers(const std::vector<bool>& is_healthy) const;

  bool has_bad_buffers() const { return has_bad_buffers_; }

  /// How often this object has seen the replica of any rank dropped.
  std::uint64_t seen_drops() const { return seen_drops_; }

  void save(State& common, State& own) const;
  void restore(const State& state);

 private:
  struct Fragment {
    float steps = 0;  ///< of this rank, since the last exchange
    float norm = -1;  ///< of this rank's last delta; negative if it was never measured
  };

  /// Starts checking a sample of the optimizer's second moments for infinite values and NaNs.
  void sample_optimizer();
  /// Returns whether most of that sample is not finite. On a GPU, synchronize the stream first.
  bool has_frozen_optimizer();

  Run& run_;
  bool drops_;
  std::vector<Fragment> fragments_;
  Array<float> sample_;
  workspace::FiniteCheck sample_check_;
  float usual_norm_ = 0;  ///< of recent exchanges; 0 if there was none
  float peak_norm_ = 0;   ///< of all exchanges so far; the same on all ranks
  std::uint64_t seen_drops_ = 0;
  float recent_drops_ = 0;
  float healthy_exchanges_ = 0;   ///< with own steps, since the last drop
  bool has_bad_buffers_ = false;  ///< on this rank
  bool needs_repair_ = false;     ///< on any rank
};

}  // namespace tutti::synchronizer
