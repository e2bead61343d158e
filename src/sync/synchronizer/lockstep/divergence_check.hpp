#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// What a rank tells all other ranks about its delta of one fragment. The reports are allgathered with each
/// exchange. Checkpoints store the fields that stored_reports.cpp lists.
struct DeltaReport {
  /// How the norm of the delta compares with earlier exchanges. A rank computes this without communication.
  enum class Size : std::uint8_t {
    usual,
    unknown,     ///< far above recent deltas, and somewhat above all earlier ones; or there are none yet
    outlier,     ///< far above all earlier deltas, or not finite; healthy only if other replicas are similar
    seen_before  ///< far above recent deltas, but no larger than some earlier delta
  };

  float norm = 0;
  /// The largest norm among all fragments of this rank, as last measured. Ranks are compared with this norm,
  /// because a rank's data may hardly affect the current fragment.
  float largest_norm = 0;
  float pace = 1;
  float factor = 1;  ///< the weight of the delta in the sum; see weights.hpp
  float presence = 1;
  float step_seconds = 0;        ///< the newly measured step time under pace=auto; otherwise 0
  std::uint32_t idle_steps = 0;  ///< steps of the run since this rank ran out of data
  std::uint8_t steps = 0;        ///< optimizer steps since the fragment's last exchange, at most 255
  bool has_data = false;         ///< whether the rank has had data since then, even if it skipped all steps
  std::uint8_t drops = 0;        ///< how often the replica has recently been dropped
  Size size = Size::usual;
};

/// Returns for each rank whether its replica is healthy, by the rules of DivergenceCheck.
std::vector<bool> find_healthy_ranks(std::span<const DeltaReport> reports, const ReplicaMap& replicas);

/// The key under which a saved state counts the drops of a replica. A newcomer does not inherit this entry.
inline constexpr const char* drops_name = "drops";

/// Detects diverged replicas, such as one whose GPU has produced a NaN or a huge value, and keeps their
/// deltas out of the global model.
///
/// A replica has diverged if its delta is not finite, or if the norm of its delta is more than 30 times as
/// large as both of these references:
/// - the norm of recent deltas, which each rank checks on its own;
/// - the median norm of the other replicas, scaled up for replicas that have taken fewer steps.
///
/// Healthy runs reach a ratio of about 13 if their paces and data are very uneven. Both references use the
/// fragment that changes most, because the data of some ranks may never touch an embedding or an expert.
///
/// Three exceptions prevent false alarms:
/// - A delta that is tiny compared with the model is always healthy.
/// - If there is no other replica to compare with, a finite delta is healthy unless it is far larger than all
///   earlier deltas of the run. This allows warm restarts of the learning rate.
/// - A replica that has taken fewer steps may not have reached such a restart yet. It is therefore not used
///   as a reference for a delta of Size::seen_before.
///
/// All ranks apply these rules to the same reports, so they agree without further communication.
///
/// A diverged replica is *dropped*: its delta is excluded, and it restarts from the global model with a
/// cleared optimizer state. The check protects against accidents, but not against a slow divergence or an
/// adversary.
class DivergenceCheck {
 public:
  /// If `drops` is false, finite deltas of any size are accepted, and a delta that is not finite is an error.
  DivergenceCheck(Run& run, std::size_t fragments, bool drops);

  bool drops() const { return drops_; }

  /// Call this function when local SGD starts in the middle of a run. If `restored` does not record the norm
  /// of earlier deltas, the function estimates that norm from `global_model`, which holds all parameters.
  void assume_earlier_deltas(const State& restored, std::span<const float> global_model);

  /// Call this function for each optimizer step of this rank.
  void count_step();

  /// Whether the norm of a fragment's delta has never been measured, although this rank has taken a step.
  bool lacks_norm(std::size_t fragment) const;
  void set_norm(std::size_t fragment, double norm);

  /// Returns the report for this rank's delta of a fragment. `measure` must wait for Run::workspace() and
  /// return the norm of the delta. `global_model` is the same fragment of the global model.
  DeltaReport report(std::size_t fragment, const std::function<double()>& measure,
                     std::span<const float> global_model, bool has_data);

  /// Throws on all ranks if no replica is healthy, or if any has diverged and drops() is false. Collective if
  /// it throws.
  void require_any_healthy(const std::vector<bool>& is_healthy) const;
  /// Like require_any_healthy(), but also throws if a replica diverges repeatedly. In an elastic run, only
  /// the rank of that replica throws, and the other members continue.
  void require_recoverable(std::span<const DeltaReport> reports, const std::vector<bool>& is_healthy) const;

  /// Updates the reference norms and the counters after an exchange of a fragment has been merged.
  void record(std::size_t fragment, std::span<const DeltaReport> reports,
              const std::vector<bool>& is_healthy);

  /// Logs a warning for each dropped replica, and notes that its model buffers need a repair.
  void warn_of_diverged(std::span<const DeltaReport> reports, const std::vector<bool>& is_healthy,
                        std::uint64_t step);
  /// Counts a drop of this rank's replica, and clears its optimizer state. The caller resets the parameters.
  void restart();

  /// Copies the model buffers of a healthy replica to the dropped replicas, because a NaN would stay in a
  /// running mean forever. Collective. This cannot be a part of warn_of_diverged(): ranks without data call
  /// that function at a later point, so the collectives would not match.
  void repair_buffers();
  /// Like repair_buffers(), but also covers a restart that the other ranks do not know about yet.
  void repair_all_buffers();
  /// Returns for each rank whether it is healthy and its model buffers need no repair. If no rank meets both
  /// conditions, returns `is_healthy`. Collective.
  std::vector<bool> with_healthy_buffers(const std::vector<bool>& is_healthy) const;

  bool has_bad_buffers() const { return has_bad_buffers_; }

  /// The number of drops, of any rank, that this object has seen.
  std::uint64_t seen_drops() const { return seen_drops_; }

  void save(State& common, State& own) const;
  void restore(const State& state);

 private:
  struct Fragment {
    float steps = 0;  ///< this rank's optimizer steps since the last exchange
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
  float usual_norm_ = 0;  ///< the typical norm of recent deltas; 0 before the first exchange
  float peak_norm_ = 0;   ///< the largest norm of any healthy delta so far; the same on all ranks
  std::uint64_t seen_drops_ = 0;
  float recent_drops_ = 0;
  float healthy_exchanges_ = 0;   ///< exchanges since the last drop for which this rank took steps
  bool has_bad_buffers_ = false;  ///< on this rank
  bool needs_repair_ = false;     ///< on any rank
};

}  // namespace tutti::synchronizer
