#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "collectives/topology.hpp"
#include "methods/policies/plan.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Describes a job without its times. `in_levels` is whether the ranks of a top-level group encode together.
methods::Job job_on(const collectives::Topology& topology, bool in_levels, double parameters);
/// Sets the step times of all kinds of replicas. `seconds` has the usual time of each rank, or 0 if the rank
/// is out of data.
void set_step_times(methods::Job& job, const collectives::Topology& topology,
                    std::span<const double> seconds);
/// Sets Job::codec_seconds, which takes some hundredths of a second. For GPUs it sets an estimate instead.
void measure_codecs(methods::Job& job, bool on_gpu, const base::Clock& clock);

/// Measures a job for the method `auto` while it trains. Each rank times its own steps and exchanges. A
/// *review* shares these times in the background, in 150 bytes and 4 more for each rank.
///
/// Invariant: job() is the same on all ranks, since it depends only on the results of reviews.
///
/// **The link's rate** follows from the time between the last rank's arrival at an exchange and its end.
/// Ranks have no common clock, but the last one has waited for nobody, so the shortest time of any rank
/// counts. That time is too short if the exchange has a single round, in which the last rank finds the
/// others' messages waiting. So there is a second estimate:
/// - With local steps, a rank learns of the last arrival from the reports, which travel ahead of the deltas.
///   The longest time since then counts too.
/// - With bsp, ranks that leave an exchange early wait that much longer in the next one. So the shortest wait
///   is averaged with the excess of the longest step over the longest computation.
///
/// **With NCCL**, the rate is that of NCCL. The probe has timed the network of the hosts, which a delayed
/// exchange uses. Their ratio is kept, so that the time of any exchange updates both rates.
///
/// **The latency** can be told from the rate only on an idle link, so measure_idle_link() measures it.
///
/// **Shards** of a model each have a JobMeter. After a review, all take the slowest link and the shortest
/// steps that any has seen, so the invariant holds for them too. Longer steps only contain waits for another
/// shard.
class JobMeter : private base::NonCopyable {
 public:
  explicit JobMeter(Run& run);
  ~JobMeter();

  /// Starts a short transfer, which gives the first measure_idle_link() a rate. Further calls do nothing.
  /// Collective.
  void start_probe();

  /// With bsp, the program has completed the gradient of a parameter.
  void note_ready();
  /// This rank has waited for the exchange of bsp since `began`.
  void note_wait(Seconds began);

  /// Call it when an exchange of `plan` has started. It starts or reads a review if one is due, and returns
  /// whether job() has news. Collective.
  bool after_exchange(const methods::Plan& plan, bool has_data);
  /// Waits for the review in flight, if there is one, without reading it.
  void await();

  /// Updates job() before a change of plan, in four small blocking calls. Nothing but the probe may be in
  /// flight. Returns false if no rank has data. Collective.
  bool measure_idle_link(const methods::Plan& plan, bool has_data);
  /// Times an allreduce within each node and site that may be a replica. Collective, after
  /// measure_idle_link().
  void measure_replicas(methods::ReplicaScope largest);
  /// Forgets the exchanges of the previous plan.
  void begin_plan();

  const methods::Job& job() const { return job_; }

  /// job() assumes that the link is busy during all of Job::overlap. This is the other bound.
  double least_seconds_per_byte() const { return least_seconds_per_byte_; }

  /// Whether any rank had the measurements of measure_idle_link() in the review just read. A resumed job may
  /// have none.
  bool knows_latency() const { return reduced_.negated_latency != absent; }

  /// The exchanges of this plan on which job() is based.
  std::uint64_t timed_exchanges() const { return plan_.timed; }

  /// Whether any rank was out of data.
  bool has_idle_rank() const { return std::ranges::min(step_seconds_) == 0; }

  Rank slowest_rank() const {
    return static_cast<Rank>(std::ranges::max_element(step_seconds_) - step_seconds_.begin());
  }

  /// Whether a newcomer downloads from any rank.
  bool has_newcomer() const { return reduced_.has_newcomer > 0; }

  /// That of the slowest newcomer; 0 unless it is known.
  double newcomer_seconds_per_byte() const { return static_cast<double>(reduced_.newcomer_seconds_per_byte); }

  /// Hand what measure_idle_link() has measured on to the next generation.
  void save(State& common) const;
  void restore(const State& state);

 private:
  static constexpr std::size_t review_interval = 4;  ///< steps
  static constexpr float absent = -1e30F;            ///< loses against the value of any other rank

  /// The seconds of one exchange. Ranks share maxima, so a time whose minimum is wanted is negated.
  struct Sample {
    float negated_wait = absent;
    float since_last_arrival = 0;  ///< with bsp, since the end of the previous exchange
    float computing = 0;           ///< with bsp, the part of that before the wait
    float overlap = 0;
  };

  struct Measurements {
    std::array<Sample, review_interval> samples = {};
    std::array<float, StepTimer::remembered_steps> last_steps = {};  ///< seconds, the latest first
    float negated_step_count = absent;
    float negated_probe_seconds = absent;
    float negated_latency = absent;
    std::array<float, methods::planned_codecs.size()> codec_seconds = {};
    float gradient_bits = 0;
    float buffer_bytes = 0;
    float has_newcomer = 0;
    float newcomer_seconds_per_byte = 0;
    float lacks_progress_thread = 0;
  };

  /// A moving average, which starts anew after a jump that is too large for noise.
  struct Average {
    double add(double value);

    double mean = 0;
    double count = 0;
  };

  struct PlanTimes {
    std::uint64_t started = 0;  ///< exchanges
    std::uint64_t timed = 0;
    std::vector<double> seconds = {};  ///< of the last timed exchanges
    std::vector<double> overlaps = {};
    Average average = {};
    std::optional<Seconds> last_end = {};  ///< of a wait of bsp
  };

  struct Probe;

  void start_review(bool has_data);
  bool read_review(const methods::Plan& plan);
  void read_steps(const methods::Plan& plan);
  void read_exchanges(const methods::Plan& plan);
  void discount_bursts();
  void read_probe();
  void measure_nccl();
  void agree_with_shards();

  Run& run_;
  methods::Job job_;
  double least_seconds_per_byte_ = 0;
  double weight_of_start_ = 1;  ///< see discount_bursts()
  PlanTimes plan_;
  std::unique_ptr<Probe> probe_;
  bool has_measured_codecs_ = false;
  bool has_measured_nccl_ = false;
  std::optional<Seconds> first_ready_;  ///< in the current step
  Average own_step_;
  Average longest_step_;
  Measurements own_;               ///< for the next review
  std::size_t own_samples_ = 0;    ///< in `own_`
  std::uint64_t review_step_ = 0;  ///< at which the last review started
  std::uint64_t review_due_ = 0;   ///< the value of PlanTimes::started at which it is read
  Measurements reduced_;
  float own_step_seconds_ = 0;       ///< 0 without data
  std::vector<float> step_seconds_;  ///< of all ranks
  std::vector<Work> works_;          ///< of the review in flight; destroyed first
};

}  // namespace tutti::synchronizer
