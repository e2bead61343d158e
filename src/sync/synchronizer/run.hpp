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
#include "synchronizer/step_timer.hpp"
#include "synchronizer/tensors.hpp"
#include "tutti/synchronizer.hpp"

namespace tutti::membership {
class Uploads;
}

namespace tutti::synchronizer {

using Request = Synchronizer::Request;
using Replicas = Synchronizer::Replicas;

/// When an exchange has begun that is merged in a later call.
struct ExchangeStart {
  std::uint64_t step = 0;
  Seconds time{0};
};

/// The last exchange that a rank of an elastic run has merged, for ranks on which it has failed; see
/// catch_up.hpp.
struct LastMerge {
  std::uint64_t from_version = 0;  ///< Run::version before it
  State sum = {};                  ///< what its record is made from; empty if it was not kept
};

/// A delayed exchange that a rank of an elastic run has started but not yet merged. If the generation ends
/// and other ranks have merged the exchange, this rank needs it to keep the steps that it has taken since.
struct PendingMerge {
  /// Run::version after the merge. It is `forever` if there is no such exchange.
  std::uint64_t to_version = Synchronizer::forever;
  std::size_t first = 0;   ///< the element of the parameters at which the fragment begins
  State::Array sent = {};  ///< lent; the delta that this rank has sent, in fp32 and multiplied by `factor`
  float factor = 1;
};

/// See SyncStatistics. `due` is counted from the schedule and `made` at the merges, so they check each other.
struct ExchangeCounts {
  std::uint64_t due = 0;
  std::uint64_t made = 0;
  std::uint64_t interrupted = 0;  ///< attempts that the end of a generation has broken off
  std::uint64_t spoiled = 0;      ///< sums that were discarded, since a diverged replica was in them
  std::uint64_t last_due_step = 0;

  /// Counts the exchange after this many steps as due, unless an earlier generation has done so.
  void add_due(std::uint64_t step) {
    if (step <= last_due_step) return;
    last_due_step = step;
    ++due;
  }

  bool has_pending() const { return due > made + spoiled; }

  std::uint64_t dropped() const { return interrupted + spoiled; }
};

/// What all ranks of a generation know about the part that one replica has had in the run; see weights.hpp.
struct Attendance {
  std::uint64_t samples = 1;  ///< in a step
  std::vector<base::Range> absences =
      {};  ///< steps that it lacks; those before its last exchanges may be omitted
};

/// What a Run has only if its communicator is a generation of an elastic run.
struct ElasticRun {
  std::uint64_t id = 0;                ///< the same in all generations; 0 if unknown
  std::vector<Attendance> attendance;  ///< for each rank
  /// The streams to newcomers that download the global model from this rank; null between generations.
  membership::Uploads* uploads = nullptr;
  LastMerge last_merge = {};
  Array<float> last_sum = Array<float>();  ///< the memory that `last_merge` has been lent
  PendingMerge pending_merge = {};
  SameDataCheck same_data = {};

  void release_last_merge() {
    last_merge = {};
    last_sum.release();
  }
};

/// The samples in a step; see Synchronizer::set_batch_size().
struct BatchSize {
  std::uint64_t own = 1;
  std::uint64_t global = 0;
};

/// How long an exchange of deltas has taken on this rank, whether or not it had to wait; see JobMeter.
struct ExchangeTime {
  Seconds whole{0};
  Seconds after_reports{0};  ///< the part after the arrival of all ranks' reports
};

/// What the steppers of one Synchronizer share, and hand on from phase to phase. The Driver owns the Run.
struct Run : private base::NonCopyable {
  Run(Communicator& communicator, std::span<const Synchronizer::Tensor> tensors, const SyncOptions& given,
      bool is_elastic);

  /// Where the steppers have their arrays and compute. It is the same on all ranks.
  Workspace& workspace() const { return options.reducer.stream ? *gpu : workspace::host(); }

  /// See ElasticRun::uploads. Null in a fixed job.
  membership::Uploads* uploads() const { return elastic ? elastic->uploads : nullptr; }

  /// Returns the version after the merge of an exchange that has started after this many steps.
  std::uint64_t version_after_exchange(std::uint64_t sent_at) const { return std::max(version + 1, sent_at); }

  /// Passes a line to the journal, on rank 0.
  void journal(std::string_view line) const;
  /// Logs a decision of a method on rank 0. It is no warning, but is shown whenever warnings are.
  void inform_user(std::string_view method, std::string_view text) const;
  /// Returns the fraction of a global batch that this rank's gradient stands for.
  float batch_fraction() const;
  /// Returns this rank's samples in a step, relative to the mean over the ranks.
  float relative_batch() const;
  /// Whether the steps of a replica grow with its batch, so that its delta needs no further weight. That is
  /// so with Op::sum, except between unequal sites, whose steps would differ too much in length.
  bool has_weighted_steps() const;

  /// Returns the replicas that a scope gives. Each rank is a replica in an elastic run, where ranks fail one
  /// by one, and if the shards of the model disagree. Collective over the shards.
  ReplicaMap replicas_with(methods::ReplicaScope scope) const;
  /// Returns a communicator of this rank's replica, which fails together with `world`. Collective, if it is
  /// the first call for the scope.
  Communicator& ranks_of_replica(methods::ReplicaScope scope);
  /// Applies SyncHooks::max_over_shards, if the model has shards.
  double max_over_shards(double own) const;

  /// ReducerOptions::algorithm, unless only GPUs have it and the exchanges have fallen back to the host.
  std::string_view algorithm() const;

  /// The options of an allreduce whose result becomes a part of the model, so that its order matters.
  ///
  /// Set `is_delayed` if the allreduce overlaps with later training steps. tutti launches NCCL only once
  /// every rank has entered the collective, so a straggler would block the others and defeat the overlap.
  /// Such allreduces on GPUs therefore default to point-to-point messages (the algorithm "mpi").
  CallOptions sum_of(std::string_view name, const Workspace& where = workspace::host(),
                     bool is_delayed = false) const;

  /// Blocks until the collectives in `works` have completed, also on a GPU, and clears the list. `where` is
  /// the workspace that holds their buffers.
  void wait_for(std::vector<Work>& works, const Workspace& where) const;

  /// Adds up an array in workspace() over all ranks, and waits until that has succeeded. Collective.
  void add_up(std::span<float> values, std::string_view name, Op op = Op::sum) const;

  /// Runs a check that may throw on some ranks but not on others. In a non-elastic job this is collective:
  /// if one rank throws, all do. In an elastic job it is local, which saves a round trip: the rank that
  /// throws leaves the job, and the others continue.
  void check(const std::function<void()>& body) const;

  /// The rank number in the checkpoint keys of this process's per-rank state. It is always 0 in an elastic
  /// run, where rank numbers change, so that any process can load the checkpoint.
  Rank state_owner() const { return elastic ? 0 : world.rank(); }

  /// Counts an exchange in the statistics, and records it in the trace. Unless it is `delayed`, it has begun
  /// in this call. Gradients are exchanged before `step` counts their step, and parameters afterwards.
  void count_exchange(std::optional<double> staleness, std::optional<double> distance,
                      std::optional<ExchangeStart> delayed = {});
  /// Returns the distance of the parameters from `first` on to `reference`, if
  /// ResearchOptions::measures_distance is set. `reference` is in workspace().
  std::optional<double> distance_to(std::span<const float> reference, std::size_t first = 0) const;

  Communicator& world;
  const std::unique_ptr<Workspace> gpu;  ///< see gpu_of_program()
  SyncOptions options;                   ///< `options.reducer.stream` is cleared if exchanges run on the host
  const Tensors parameters;
  const Tensors buffers;           ///< both of the following
  const Tensors copied_buffers;    ///< Role::buffer
  const Tensors averaged_buffers;  ///< Role::statistic
  const Tensors optimizer;         ///< momentum and second moments
  const Tensors first_moments;     ///< Role::momentum
  const Tensors second_moments;
  const base::SteadyClock clock;
  base::Trace* const trace;  ///< null without one
  Seconds call_began{0};     ///< if calls are timed, when the program last called the Synchronizer
  std::shared_ptr<const Replay> replay;  ///< null unless this run is a replay
  /// Empty in a fixed job. The ranks of an elastic run communicate only in steps and to finish.
  std::optional<ElasticRun> elastic;
  ReplicaMap replica_map;  ///< of the current or last local steps
  std::map<methods::ReplicaScope, Communicator> replica_communicators;

  std::uint64_t step = 0;     ///< completed steps of the run
  std::uint64_t updates = 0;  ///< optimizer steps so far
  std::uint64_t batch = 0;    ///< number of this rank's next batch
  std::uint64_t rounds = 0;   ///< rounds so far; each has its own number in the journal
  /// Orders models by the last exchange that they include. It is the step at which that exchange started, or
  /// more if a step has had several. So it is equal on ranks that have merged the same exchanges, and also
  /// orders checkpoints with different histories.
  std::uint64_t version = 0;
  std::uint64_t last_gradient_step = 0;  ///< the last step, from 1, in which this rank computed a gradient
  /// The step at which the current phase or the planned run ends. Steppers get an `until` capped at it.
  std::uint64_t boundary = Synchronizer::forever;
  std::string codec;     ///< that of the options, or of the current plan
  bool has_codec_state;  ///< whether gradients have a codec, or residuals of the codec of an earlier run
  Replicas replicas = Replicas::identical;
  bool stop_requested = false;                ///< on this rank
  bool stopped = false;                       ///< whether all ranks know of a stop request
  bool out_of_data = false;                   ///< whether all ranks know that none has data
  std::optional<ExchangeTime> exchange_time;  ///< of the last merged exchange, under the method `auto`
  std::size_t buffer_bytes = 0;               ///< in the last round of buffers that was not idle
  StepTimer timer;                            ///< runs only if a lockstep method depends on time

  BatchSize batch_size;
  std::optional<float> learning_rate;
  bool has_rate_scaling = false;  ///< whether local steps with automatic momentum have a RateScaling
  DriftCheck drift;
  ExchangeCounts exchanges;
  SyncStatistics statistics;  ///< without the counts of `exchanges`, and without the traffic on `world`
};

}  // namespace tutti::synchronizer
