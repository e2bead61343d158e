#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/range.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/lockstep/fragment_sum.hpp"
#include "synchronizer/lockstep/moment_exchange.hpp"
#include "synchronizer/lockstep/replica_check.hpp"
#include "synchronizer/lockstep/weights.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// The entry of a saved state that has a measured pace. A newcomer does not inherit it.
inline constexpr const char* pace_name = "pace";
/// The entry that has the step time of the fastest rank.
inline constexpr const char* fastest_seconds_name = "fastest_seconds";

/// The step after which a policy has last had an exchange of a fragment, up to `step`; 0 if never. The state
/// of a fixed job or of another plan does not say which steps its global model lacks, and so which a newcomer
/// has missed.
std::uint64_t last_scheduled(const methods::LockstepPolicy& policy, std::size_t fragment, std::uint64_t step);

/// Averages replicas by exchanging their deltas, the differences from the global model. Deltas are small
/// and add up, so a codec can compress them, which it cannot do with parameters.
///
/// The model is cut into fragments, of which at most one is in flight. With x for the replica,
/// g for the global model, and R for the rounding of the program's tensors:
/// 1. start() sends q, which is x - R(g) as the codec encodes it, and a DeltaReport. It leaves x alone.
/// 2. The program goes on training for `delay` steps.
/// 3. merge() passes the weighted mean of all q (weights.hpp) to the outer optimizer, which
///    gives g'. Then x becomes x - q + R(g') - R(g).
///
/// So the steps since start() stay in the replica, and so does all that the codec has not sent. That takes
/// the place of error feedback, as in CSER (Xie et al., 2020). It saves an array, and later steps correct an
/// outdated delta instead of repeating it. On several nodes, the deltas of each node or site are summed
/// before compression, and the compression error is split among its ranks.
///
/// start() must not block on the other ranks' reports, so it decides what to send from its own
/// DeltaReport::size:
///
///     size      sent     if it is found healthy                    if it has diverged
///     usual     yes      it is merged                              (never)
///     unknown   yes      it is merged                              the sum is discarded, the replica reset
///     outlier   zeros    it stays in the replica until next time   the replica is reset
///
/// All arrays are in Run::workspace(). If that is a GPU, the host waits for it twice: in start() for the size
/// of the delta, and in await() to learn that the sum is finite.
///
/// Invariant: all ranks have the same global model, since it is computed from reduced values only.
///
/// Fragments and delay are those of Streaming DiLoCo (Douillard et al., 2025), which mixes the global model
/// with the replica instead of keeping the steps.
class DeltaExchange : private base::NonCopyable {
 public:
  /// The global model of `policy` must be stored, and be started before the first exchange. The caller
  /// keeps `own_steps` up to date. Collective.
  DeltaExchange(Run& run, methods::LockstepPolicy& policy, ReplicaCheck& check, const OwnSteps& own_steps);

  /// Starts the exchange that the schedule has after `scheduled` steps, which is now unless it is overdue. It
  /// is to be merged after the step `due`. Collective.
  void start(std::uint64_t scheduled, std::uint64_t due);

  /// All exchanges that the schedule has up to this step are complete.
  std::uint64_t completed_until() const { return completed_until_; }

  /// Weights::replicas of the last exchange, or before that the number of replicas. It includes diverged
  /// replicas, on which the shards of a model may disagree.
  double replicas() const { return replicas_; }

  /// The global model has all steps up to this one, in every fragment.
  std::uint64_t oldest_exchange() const;

  /// The step after which the fragment in flight is to be merged. Empty if there is none.
  std::optional<std::uint64_t> due() const { return flight_ ? std::optional(flight_->due) : std::nullopt; }

  /// Waits for the fragment in flight, if there is one, without merging it. It may make blocking calls, so
  /// all ranks must call it before they start any other collective. Throws the errors of ReplicaCheck.
  void await();
  /// Merges the fragment in flight, if there is one. After await(), it does not communicate.
  void merge();

  /// Call it after each optimizer step. It sets the pace of a rank that has just entered a generation.
  void adapt_first_steps();

  /// Merges what is in flight, and then moves the global model to the mean of the replicas, without the outer
  /// optimizer. With a codec, that is one exchange of all values and residuals as int8. Collective.
  void finish();
  /// See Stepper::write_averaged_parameters(). It computes the mean as finish() does, but as int4 and without
  /// the residuals, and changes no state.
  AveragedModel write_mean(const std::function<void()>& before_writing);

  /// Not collective.
  void save(State& own);
  /// See Stepper::save_portable(). The replica still contains the delta of a fragment in flight, so only the
  /// owners' residual of that fragment is lost.
  void save_portable(State& own) const;
  void restore(const State& state);

 private:
  struct Fragment {
    base::Range range;
    std::unique_ptr<FragmentSum> sum;
    std::uint64_t sent_at = 0;  ///< the step after which its last merged exchange started
    std::uint64_t exchanges = 0;
    double divisor = 1;  ///< of that exchange
  };

  struct Timing {
    Seconds began;
    EndTime reports;
    std::optional<EndTime> sum = {};
  };

  struct Flight {
    enum class Stage : std::uint8_t {
      in_transit,
      received,  ///< the allreduce has completed, and all ranks' reports have arrived
      checked    ///< the sum is valid, and this rank has its share of the compression error
    };

    std::size_t fragment = 0;
    std::uint64_t scheduled = 0;
    std::uint64_t sent_at = 0;
    std::uint64_t due = 0;
    std::vector<DeltaReport> reports = {};
    std::optional<Work> gathering = {};  ///< of the reports, until receive() has begun
    std::optional<Seconds> began = {};   ///< start time for the trace; empty after a restore
    Stage stage = Stage::in_transit;
    std::optional<Timing> timing = {};  ///< only under the method `auto`
  };

  /// Consecutive parameters that the program holds in one type.
  struct Rounding {
    base::Range range;
    DType type;
  };

  /// What all ranks have found out about their whole replicas.
  struct AllReports {
    std::vector<std::vector<DeltaReport>> reports;  ///< for each fragment
    std::vector<bool> is_healthy;                   ///< in all fragments

    /// Whether the delta of a rank belongs in the mean of a fragment.
    bool counts(std::size_t fragment, std::size_t rank) const;
    /// Whether all replicas equal the global model in a fragment.
    bool is_unchanged(std::size_t fragment) const;
    /// Whether all replicas differ from the global model, and by the same distance in each fragment.
    bool are_equally_changed() const;
  };

  /// The part of await() that starts no collective, so that one rank alone may call it.
  void receive();

  /// Computes a formula for some elements, with R(g) as its x. `y` and `z` begin at the element `first`.
  void apply_with_global_model(std::size_t first, workspace::Formula formula, std::span<float> y,
                               float factor = 1, float* z = nullptr) const;
  /// Returns x - R(g) in `buffer`.
  std::span<float> read_delta(const Fragment& fragment, Array<float>& buffer) const;
  DeltaReport report(std::size_t fragment, std::span<const float> delta);
  /// Multiplies this rank's delta by the factor in its report.
  void apply_factor(std::span<float> delta, const DeltaReport& own) const;
  /// Replaces q in `sent_` by x - R(g) - q, before the global model moves.
  void keep_unsent(base::Range range);
  /// Sets the replica to the new global model plus the remainder that keep_unsent() has left in `sent_`.
  void move_replica(base::Range range);
  void restart_replica();
  /// Sets a range of the replica to R(g), to which `plus` is added unless it is empty.
  void write_global_model(base::Range range, std::span<float> plus = {});
  void adapt_pace(const Flight& flight);

  AllReports gather_reports(Array<float>& buffer);
  /// Replaces this rank's weighted delta by the mean of all, which travels through `codec` if the run has a
  /// coarse one.
  void average(std::size_t fragment, const AllReports& found, std::span<float> delta, std::string_view codec);

  void save_progress(State& own, const State& codecs) const;

  Run& run_;
  Workspace& workspace_;
  methods::LockstepPolicy& policy_;
  ReplicaCheck& check_;
  const OwnSteps& own_steps_;
  std::uint64_t completed_until_;
  double replicas_ = run_.replica_map.count();
  std::vector<Rounding> roundings_;  ///< they cover all parameters, in order
  std::unique_ptr<Codec> codec_;
  Array<float> sum_;  ///< of the fragment in flight; scratch space between exchanges
  /// What this rank has sent of that fragment (q). It is empty if q is still x - R(g) at the merge.
  Array<float> sent_;
  Array<float> residuals_;  ///< see FragmentSum
  DeltaReport own_report_;
  double fastest_seconds_ = 0;             ///< the shortest step time in the last reports; 0 if unknown
  bool was_fastest_ = false;               ///< whether the restored state had a pace of 1
  std::uint64_t timed_steps_ = 0;          ///< of Run::timer, at the last report
  bool is_flushed_ = false;                ///< true from finish() until the next exchange starts
  std::vector<Fragment> fragments_;        ///< destroyed before the buffers that its calls use
  std::optional<MomentExchange> moments_;  ///< started and awaited together with `flight_`
  std::optional<Flight> flight_;
};

}  // namespace tutti::synchronizer
