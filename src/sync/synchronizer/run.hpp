#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "base/range.hpp"
#include "base/trace.hpp"
#include "synchronizer/drift.hpp"
#include "synchronizer/replay.hpp"
#include "synchronizer/replica_map.hpp"
#include "synchronizer/same_data.hpp"
#include "synchronizer/setting.hpp"
#include "synchronizer/step_timer.hpp"
#include "synchronizer/tensors.hpp"
#include "tutti/synchronizer.hpp"

namespace tutti::membership {
class Uploads;
}

namespace tutti::synchronizer {

using Request = Synchronizer::Request;
using Replicas = Synchronizer::Replicas;

/// The step and time at which a delayed exchange was started.
struct ExchangeStart {
  std::uint64_t step = 0;
  Seconds time{0};
};

/// The last exchange that a rank of an elastic run has merged. It is kept because the same exchange may have
/// failed on other ranks, which can then catch up from it; see catch_up.hpp.
struct LastMerge {
  std::uint64_t from_version = 0;  ///< Run::version before the merge
  State sum = {};                  ///< the reduced deltas, for record_of_sum(); empty if not kept
};

/// A delayed exchange that a rank of an elastic run has started but not yet merged. The generation may end
/// after other ranks have merged the exchange. This rank then needs its own delta to complete the merge
/// without losing the steps that it has taken in the meantime.
struct PendingMerge {
  /// Run::version after the merge. It is `forever` if there is no such exchange.
  std::uint64_t to_version = Synchronizer::forever;
  std::size_t first = 0;   ///< the offset of the fragment in the flat parameters
  State::Array sent = {};  ///< the fp32 delta that this rank has sent, times `factor`; a lent array
  float factor = 1;
};

/// The exchange counters of SyncStatistics. `due` follows the schedule and `made` counts the merges, so a
/// lost exchange shows as a difference between the two.
struct ExchangeCounts {
  std::uint64_t due = 0;
  std::uint64_t made = 0;
  std::uint64_t interrupted = 0;  ///< attempts that were cut short by the end of a generation
  std::uint64_t spoiled = 0;      ///< sums that were discarded because they included a diverged replica
  std::uint64_t last_due_step = 0;

  /// Counts the exchange after `step` as due, unless an earlier generation has already counted it.
  void add_due(std::uint64_t step) {
    if (step <= last_due_step) return;
    last_due_step = step;
    ++due;
  }

  bool has_pending() const { return due > made + spoiled; }

  std::uint64_t dropped() const { return interrupted + spoiled; }
};

/// How much one replica has taken part in the run, which determines its weight in an exchange; see
/// weights.hpp. All ranks of a generation know the attendance of all replicas.
struct Attendance {
  std::uint64_t samples = 1;  ///< per step
  /// The steps that the replica has missed. Those before its most recent exchanges may be omitted.
  std::vector<base::Range> absences = {};
};

/// What a Run has only if its communicator is a generation of an elastic run.
struct ElasticRun {
  std::uint64_t id = 0;                ///< identifies the run in all generations; 0 if unknown
  std::vector<Attendance> attendance;  ///< for each rank
  /// The streams to newcomers that download the global model from this rank; null between generations.
  membership::Uploads* uploads = nullptr;
  LastMerge last_merge = {};
  Array<float> last_sum = Array<float>();  ///< the memory behind `last_merge.sum`
  PendingMerge pending_merge = {};
  SameDataCheck same_data = {};

  void release_last_merge() {
    last_merge = {};
    last_sum.release();
  }
};

/// The number of samples per step, on this rank and on all ranks; see Synchronizer::set_batch_size().
struct BatchSize {
  std::uint64_t own = 1;
  std::uint64_t global = 0;
};

/// How long an exchange of deltas was in flight on this rank, including the time in which it overlapped with
/// training; see JobMeter.
struct ExchangeTime {
  Seconds whole{0};
  Seconds after_reports{0};  ///< the time after the reports of all ranks had arrived
};

/// The state that all steppers of one Synchronizer share. It outlives the phases of a method, and belongs to
/// the Driver.
struct Run : private base::NonCopyable {
  Run(Communicator& communicator, std::span<const Synchronizer::Tensor> tensors, const SyncOptions& given,
      bool is_elastic);

  /// Where the steppers keep their arrays and compute: on the GPU or on the host. All ranks make the same
  /// choice.
  Workspace& workspace() const { return options.reducer.stream ? *gpu : workspace::host(); }

  /// The method and the codec that the run uses.
  Setting setting() const { return {options.method, options.reducer.codec}; }

  /// See ElasticRun::uploads. Null in a fixed job.
  membership::Uploads* uploads() const { return elastic ? elastic->uploads : nullptr; }

  /// Returns the value of `version` after the merge of an exchange that was started after step `sent_at`.
  std::uint64_t version_after_exchange(std::uint64_t sent_at) const { return std::max(version + 1, sent_at); }

  /// Passes a line to the journal, on rank 0.
  void journal(std::string_view line) const;
  /// Logs a decision of a method on rank 0. The message has the level info, but is shown whenever warnings
  /// are enabled.
  void inform_user(std::string_view method, std::string_view text) const;
  /// Returns the fraction of the global batch that this rank's gradient represents.
  float batch_fraction() const;
  /// Returns this rank's batch size divided by the mean batch size of all ranks.
  float relative_batch() const;
  /// Whether a replica's local steps are already proportional to its batch size, so that its delta needs no
  /// weight for the batch size. This holds with Op::sum, except among members with unequal batches, whose
  /// step sizes would then differ too much.
  bool has_weighted_steps() const;

  /// Groups the ranks into replicas by node or site. It falls back to one replica per rank in an elastic run,
  /// where ranks fail individually, and if the shards of a model would be grouped differently. Collective
  /// over the shards.
  ReplicaMap replicas_with(methods::ReplicaScope scope) const;
  /// Returns a communicator of the ranks in this rank's replica. It fails when `world` fails. The first call
  /// for each scope is collective.
  Communicator& ranks_of_replica(methods::ReplicaScope scope);
  /// Returns the maximum of a value over the shards of the model, or `own` if the model is not sharded.
  double max_over_shards(double own) const;

  /// Returns ReducerOptions::algorithm. The result is empty if that algorithm exists only for GPU buffers and
  /// the exchanges have fallen back to the host.
  std::string_view algorithm() const;

  /// Returns the options for an allreduce whose result goes into the model. They include the program's
  /// reduction order.
  ///
  /// Set `is_delayed` if the allreduce overlaps with later training steps. tutti launches NCCL only once
  /// every rank has entered the collective, so a straggler would block the others and defeat the overlap.
  /// Such allreduces on GPUs therefore default to point-to-point messages (the algorithm "mpi").
  CallOptions sum_of(std::string_view name, const Workspace& where = workspace::host(),
                     bool is_delayed = false) const;

  /// Blocks until the collectives in `works` have completed, also on a GPU, and clears the list. `where` is
  /// the workspace that holds their buffers.
  void wait_for(std::vector<Work>& works, const Workspace& where) const;

  /// Allreduces an array in workspace(), and blocks until the allreduce has succeeded. Collective.
  void add_up(std::span<float> values, std::string_view name, Op op = Op::sum) const;

  /// Runs a check that may throw on some ranks but not on others. In a non-elastic job this is collective:
  /// if one rank throws, all do. In an elastic job it is local, which saves a round trip: the rank that
  /// throws leaves the job, and the others continue.
  void check(const std::function<void()>& body) const;

  /// The rank number in the checkpoint keys of this process's per-rank state. It is always 0 in an elastic
  /// run, where rank numbers change, so that any process can load the checkpoint.
  Rank state_owner() const { return elastic ? 0 : world.rank(); }

  /// Whether a synchronous step may call Synchronizer::average_in_replica(); see gradients.cpp.
  bool averages_in_passes() const { return elastic && options.hooks.defers_broadcast; }

  /// Counts a merged exchange, advances `version`, and records the exchange in the statistics and the trace.
  /// `delayed` is set if the exchange was started in an earlier call of the Synchronizer. Call it before
  /// `step` is incremented for gradients, and afterwards for parameters.
  void count_exchange(std::optional<double> staleness, std::optional<double> distance,
                      std::optional<ExchangeStart> delayed = {});
  /// Returns the distance between `reference` and the parameters from element `first` on, relative to the
  /// norm of `reference`. Empty unless ResearchOptions::measures_distance is set. `reference` is in
  /// workspace().
  std::optional<double> distance_to(std::span<const float> reference, std::size_t first = 0) const;

  Communicator& world;
  const std::unique_ptr<Workspace> gpu;  ///< see gpu_of_program()
  SyncOptions options;                   ///< `options.reducer.stream` is cleared if exchanges run on the host
  /// What the program has passed. In a resumed run, setting() may have further options.
  const Setting given_setting;
  const Tensors parameters;
  const Tensors buffers;           ///< `copied_buffers` and `averaged_buffers` together
  const Tensors copied_buffers;    ///< Role::buffer
  const Tensors averaged_buffers;  ///< Role::statistic
  const Tensors optimizer;         ///< momentum and second moments
  const Tensors first_moments;     ///< Role::momentum
  const Tensors second_moments;
  const base::SteadyClock clock;
  base::Trace* const trace;  ///< null unless the run is traced
  Seconds call_began{0};     ///< if calls are timed, when the program last called the Synchronizer
  std::shared_ptr<const Replay> replay;  ///< null unless this run is a replay
  /// Empty in a fixed job. The ranks of an elastic run communicate only in training steps and in finish().
  std::optional<ElasticRun> elastic;
  ReplicaMap replica_map;  ///< the replicas of the current or most recent local steps
  std::map<methods::ReplicaScope, Communicator> replica_communicators;

  std::uint64_t step = 0;     ///< completed steps of the run
  std::uint64_t updates = 0;  ///< optimizer steps so far
  std::uint64_t batch = 0;    ///< number of this rank's next batch
  std::uint64_t rounds = 0;   ///< rounds so far; each has its own number in the journal
  /// The version of the model, which tells which of two models is newer. It is the step at which the last
  /// merged exchange was started, or higher if several exchanges were started at one step. Ranks that have
  /// merged the same exchanges have the same version. Unlike a count of exchanges, it is also comparable
  /// between checkpoints with different histories.
  std::uint64_t version = 0;
  /// The last step in which this rank has computed a gradient, counted from 1.
  std::uint64_t last_gradient_step = 0;
  /// The step at which the current phase or the planned run ends. The `until` of a stepper never exceeds it.
  std::uint64_t boundary = Synchronizer::forever;
  std::string codec;     ///< from the options, or from the current plan of `auto`
  bool has_codec_state;  ///< whether gradients have a codec, or residuals were restored
  Replicas replicas = Replicas::identical;
  bool stop_requested = false;                ///< on this rank
  bool stopped = false;                       ///< whether all ranks know of a stop request
  bool out_of_data = false;                   ///< whether all ranks know that none has data
  std::optional<ExchangeTime> exchange_time;  ///< of the last merged exchange, under the method `auto`
  std::size_t buffer_bytes = 0;               ///< bytes of the last BufferExchange round that was not idle
  StepTimer timer;                            ///< runs only if a lockstep method depends on time

  BatchSize batch_size;
  std::optional<float> learning_rate;
  /// Unless it is off, local steps with automatic momentum have a RateScaling.
  methods::ScaleRate scale_rate = methods::ScaleRate::off;
  DriftCheck drift;
  ExchangeCounts exchanges;
  /// Driver::statistics() adds the counts of `exchanges` and the traffic on `world`.
  SyncStatistics statistics;
};

}  // namespace tutti::synchronizer
