#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "base/cores.hpp"
#include "collectives/topology.hpp"
#include "methods/policies/bandwidth_check.hpp"
#include "methods/policies/plan.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// Returns a Job with the sizes and the topology filled in, but without any times. `in_levels` is true for
/// hierarchical compression, where each node or site sums its values before encoding them.
methods::Job job_on(const collectives::Topology& topology, bool in_levels, double parameters, bool on_gpu);
/// Sets the step times for each kind of replica: rank, node and site. `seconds` has the typical step time of
/// each rank, or 0 if the rank is out of data.
void set_step_times(methods::Job& job, const collectives::Topology& topology,
                    std::span<const double> seconds);
/// Measures Job::codec_seconds, on one thread unless there are `cores`. That takes some tens of milliseconds.
/// For GPUs it sets an estimate instead.
void measure_codecs(methods::Job& job, bool on_gpu, const base::Clock& clock, base::Cores* cores = nullptr);

/// Measures step times, bandwidth and latency for the method `auto`, while training continues. Each rank
/// times its own steps and exchanges. Every few steps, a *review* shares these times among all ranks in the
/// background. A review sends about 150 bytes, plus 4 bytes per rank.
///
/// Invariant: job() is the same on all ranks, because it is computed only from values that all ranks have
/// shared.
///
/// **Bandwidth** is derived from the time between the arrival of the last rank at an exchange and the end of
/// that exchange. Ranks have no common clock. But the last rank has waited for nobody, so the shortest
/// duration on any rank estimates this time. The estimate is too low if the exchange has a single round,
/// because the last rank then finds the messages of the other ranks already waiting. A second estimate
/// corrects this:
/// - Under local SGD, the reports are sent ahead of the deltas, so their arrival tells each rank when the
///   last rank arrived. The longest time from then to the end of the exchange is used if it exceeds the first
///   estimate.
/// - Under bsp, a rank that leaves one exchange early waits that much longer in the next. The second estimate
///   is therefore the longest whole step minus the longest computation, and the two estimates are averaged.
///
/// That time may also have been spent waiting for a CPU, so a fall of the bandwidth must be confirmed before
/// a plan rests on it; see methods::BandwidthCheck.
///
/// **With NCCL**, job() has the bandwidth of NCCL. Delayed exchanges use MPI or TCP instead, whose bandwidth
/// the probe has measured. The ratio of the two is kept in Job::slowdown_of_delay, so the time of any
/// exchange updates both bandwidths.
///
/// **Latency** can be separated from bandwidth only on an idle link, so measure_idle_link() measures it.
///
/// **Sharded models** have one JobMeter per shard. After a review, all shards adopt the slowest link and the
/// shortest step times that any of them has seen, so the invariant holds across shards too. A longer step
/// time on one shard only reflects waiting for another shard.
class JobMeter : private base::NonCopyable {
 public:
  explicit JobMeter(Run& run);
  ~JobMeter();

  /// Starts a short transfer in the background, from which the first measure_idle_link() estimates the
  /// bandwidth. Further calls do nothing. Collective.
  void start_probe();

  /// Under bsp, call this function whenever the gradient of a parameter is ready.
  void note_ready();
  /// Under bsp, call this function after waiting for the gradient allreduce. The wait started at `began`.
  void note_wait(Seconds began);

  /// Call this function after each exchange of `plan` has been started. It starts or reads a review if one is
  /// due. Returns true if job() has new measurements to decide on. Collective.
  bool after_exchange(const methods::Plan& plan, bool has_data);
  /// Waits for the review in flight, if there is one, without reading it.
  void await();

  /// Measures the latency and updates job() before a change of plan, with a few small blocking collectives.
  /// Nothing except the probe may be in flight. Returns false if no rank has data. Collective.
  bool measure_idle_link(const methods::Plan& plan, bool has_data);
  /// Tests the bandwidth in job() with blocking allreduces, and corrects it. Call it after
  /// measure_idle_link(). Collective.
  void confirm_bandwidth(const methods::Plan& plan);
  /// Times an allreduce within each node and site that may become a replica. Call it after
  /// measure_idle_link(). Collective.
  void measure_replicas(methods::ReplicaScope largest);

  /// Records that the next plan has been chosen for this time per byte. It differs from that of job() while
  /// the Replanner takes the measurements for bursts.
  void note_planned_link(double seconds_per_byte) { check_.note_plan(seconds_per_byte); }

  /// Forgets the exchanges of the previous plan.
  void begin_plan();

  const methods::Job& job() const { return job_; }

  /// Returns the confirmed time per byte if the one in job() is doubted, and otherwise nothing.
  std::optional<double> confirmed_if_doubted() const;

  /// Job::seconds_per_byte assumes that the link was busy during all of Job::overlap. This lower bound
  /// assumes that the link was idle until backward ended.
  double least_seconds_per_byte() const { return least_seconds_per_byte_; }

  /// Whether the last review contained a result of measure_idle_link() from any rank. A resumed job may have
  /// none.
  bool knows_latency() const { return reduced_.negated_latency != absent; }

  /// The number of exchanges of the current plan that have been timed.
  std::uint64_t timed_exchanges() const { return plan_.timed; }

  /// Whether any rank was out of data in the last review.
  bool has_idle_rank() const { return std::ranges::min(step_seconds_) == 0; }

  Rank slowest_rank() const {
    return static_cast<Rank>(std::ranges::max_element(step_seconds_) - step_seconds_.begin());
  }

  /// Whether a newcomer is downloading the global model from any rank.
  bool has_newcomer() const { return reduced_.has_newcomer > 0; }

  /// The seconds per byte of the slowest newcomer's download; 0 if unknown.
  double newcomer_seconds_per_byte() const { return static_cast<double>(reduced_.newcomer_seconds_per_byte); }

  /// These functions carry the latency, the codec times and the confirmed bandwidth to the next generation of
  /// an elastic run.
  void save(State& common) const;
  void restore(const State& state);

 private:
  static constexpr std::size_t review_interval = 4;  ///< steps
  static constexpr float absent = -1e30F;            ///< marks a missing value; ignored by a maximum

  /// The times of one exchange, in seconds. A review is an allreduce with Op::max, so a value is stored
  /// negated if its minimum is needed.
  struct Sample {
    float negated_wait = absent;
    float since_last_arrival = 0;  ///< under bsp, the time since the previous exchange ended
    float computing = 0;           ///< under bsp, the part of that time before the wait began
    float overlap = 0;
  };

  /// What a review allreduces. All fields must be floats.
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

  /// A moving average that restarts after a jump that is too large to be noise.
  struct Average {
    double add(double value);

    double mean = 0;
    double count = 0;
  };

  /// The measurements that are valid only for the current plan.
  struct PlanTimes {
    std::uint64_t started = 0;  ///< the number of started exchanges
    std::uint64_t timed = 0;
    std::vector<double> seconds = {};  ///< the durations of the last timed exchanges
    std::vector<double> overlaps = {};
    Average average = {};
    std::optional<Seconds> last_end = {};  ///< when the last wait for a bsp allreduce ended
  };

  struct Probe;

  void start_review(bool has_data);
  bool read_review(const methods::Plan& plan);
  void read_steps(const methods::Plan& plan);
  void read_exchanges(const methods::Plan& plan);
  void discount_bursts();
  void correct_bandwidth();
  void read_probe();
  void measure_nccl();
  void agree_with_shards();

  Run& run_;
  methods::Job job_;
  bool has_network_;  ///< whether the ranks of any shard exchange over a network
  double least_seconds_per_byte_ = 0;
  double transfer_seconds_ = 0;  ///< the measured time from which the bandwidth in `job_` is estimated
  methods::BandwidthCheck check_;
  double weight_of_start_ = 1;  ///< see discount_bursts()
  PlanTimes plan_;
  std::unique_ptr<Probe> probe_;
  bool has_measured_codecs_ = false;
  bool has_measured_nccl_ = false;
  std::optional<Seconds> first_ready_;  ///< in the current step
  Average own_step_;
  Average longest_step_;
  Measurements own_;               ///< this rank's input to the next review
  std::size_t own_samples_ = 0;    ///< the number of samples in `own_`
  std::uint64_t review_step_ = 0;  ///< the step at which the last review started
  std::uint64_t review_due_ = 0;   ///< the value of PlanTimes::started at which the review is read
  Measurements reduced_;
  float own_step_seconds_ = 0;       ///< 0 without data
  std::vector<float> step_seconds_;  ///< of all ranks
  std::vector<Work> works_;          ///< of the review in flight; destroyed first
};

}  // namespace tutti::synchronizer
