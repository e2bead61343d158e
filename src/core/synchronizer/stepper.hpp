#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/non_copyable.hpp"
#include "base/scheduler.hpp"
#include "base/trace.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/replay.hpp"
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
  std::uint64_t from_version = 0;            ///< Run::version before it
  std::function<std::string()> record = {};  ///< null if none was kept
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

/// What the steppers of one Synchronizer share, and hand on from phase to phase.
struct Run : private base::NonCopyable {
  Run(Communicator& communicator, std::span<const Synchronizer::Tensor> tensors, const SyncOptions& given,
      bool elastic);

  /// Where the current stepper has its arrays and computes. It is the same on all ranks.
  Workspace& workspace() const { return options.reducer.stream ? *gpu : workspace::host(); }

  /// Passes a line to the journal, on rank 0.
  void journal(std::string_view line) const;
  /// Returns the fraction of a global batch that this rank's gradient stands for.
  float batch_fraction() const;
  /// Returns this rank's samples in a step, relative to the mean over the ranks.
  float relative_batch() const;
  /// Whether the steps of a replica grow with its batch, so that its delta needs no further weight. That is
  /// so with Op::sum, except between unequal sites, whose steps would differ too much in length.
  bool has_weighted_steps() const;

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
  Rank state_owner() const { return is_elastic ? 0 : world.rank(); }

  /// Counts an exchange in the statistics, and records it in the trace. Unless it is `delayed`, it has begun
  /// in this call.
  void count_exchange(std::optional<double> staleness, std::optional<double> distance,
                      std::optional<ExchangeStart> delayed = {});
  /// Returns the distance of the parameters from `first` on to `reference`, if SyncOptions::measures_distance
  /// is set. `reference` is in workspace().
  std::optional<double> distance_to(std::span<const float> reference, std::size_t first = 0) const;

  Communicator& world;
  const std::unique_ptr<Workspace> gpu;  ///< see gpu_of_program()
  SyncOptions options;  ///< `options.reducer.stream` is cleared while exchanges run on the host
  /// Whether all ranks can compute on their GPUs, if the codec has kernels.
  bool may_use_gpu = false;
  const Tensors parameters;
  const Tensors buffers;           ///< both of the following
  const Tensors copied_buffers;    ///< Role::buffer
  const Tensors averaged_buffers;  ///< Role::statistic
  const Tensors optimizer;         ///< momentum and second moments
  const Tensors second_moments;
  /// Whether `world` is a generation of an elastic run. Ranks then communicate only in steps and to finish.
  const bool is_elastic;
  base::Scheduler& clock;    ///< that of `world`
  base::Trace* const trace;  ///< null without one
  Seconds call_began{0};     ///< if calls are timed, when the program last called the Synchronizer
  std::shared_ptr<const Replay> replay;  ///< null unless this run is a replay
  /// The streams to newcomers that download the global model from this rank; null outside of a generation.
  membership::Uploads* uploads = nullptr;
  std::uint64_t id = 0;  ///< of an elastic run; 0 if unknown

  std::uint64_t step = 0;     ///< completed steps of the run
  std::uint64_t updates = 0;  ///< optimizer steps so far
  std::uint64_t batch = 0;    ///< number of this rank's next batch
  std::uint64_t rounds = 0;   ///< rounds so far; each has its own number in the journal
  /// Orders models by the last exchange that they include. It is the step of that exchange, or more if a step
  /// has had several. So it is equal on ranks that have merged the same exchanges, and also orders
  /// checkpoints with different histories.
  std::uint64_t version = 0;
  std::uint64_t last_gradient_step = 0;  ///< the last step, from 1, in which this rank computed a gradient
  LastMerge last_merge;
  Array<float> last_sum;  ///< on a GPU, the last sum, kept until `last_merge` needs it for a newcomer
  /// The step at which the current phase or the planned run ends. Steppers get an `until` capped at it.
  std::uint64_t boundary = Synchronizer::forever;
  std::string codec;     ///< that of the options, or of the current plan
  bool has_codec_state;  ///< whether gradients have a codec, or residuals of the codec of an earlier run
  Replicas replicas = Replicas::identical;
  bool stop_requested = false;    ///< on this rank
  bool stopped = false;           ///< whether all ranks know of a stop request
  bool out_of_data = false;       ///< whether all ranks know that none has data
  bool votes_for_review = false;  ///< whether this rank wants the method `auto` to measure again
  bool is_review_due = false;     ///< whether all ranks know of such a vote
  StepTimer timer;                ///< runs only if a lockstep method depends on time

  std::uint64_t own_samples = 1;
  std::uint64_t global_samples;
  std::vector<Attendance> attendance;  ///< for each rank of an elastic run; otherwise empty
  std::optional<float> learning_rate;
  ExchangeCounts exchanges;
  SyncStatistics statistics;  ///< without the counts of `exchanges`, and without the traffic on `world`
};

/// The values that the Synchronizer itself sends along with an exchange. They are summed over the ranks.
struct Control {
  float has_data = 0;  ///< 1 unless the rank has run out of data
  /// How much the rank's gradient or replica counts; 0 if it has nothing new.
  float weight = 0;
  float stop = 0;  ///< 1 if the rank was asked to stop
  float vote = 0;  ///< 1 if the rank votes for an exchange, or with `auto` for a review

  static constexpr std::size_t size = 4;

  std::span<float> values() { return {&has_data, size}; }
};

static_assert(sizeof(Control) == Control::size * sizeof(float));

/// A view of a gradient as it travels: the gradients of all parameters, the totals of the program, and a
/// Control.
class Payload {
 public:
  /// `values` has size_for(run) elements. The functions that access them need them in Run::workspace().
  Payload(const Run& run, std::span<float> values) : run_(run), values_(values) {}

  static std::size_t size_for(const Run& run) {
    return run.parameters.size() + run.options.totals + Control::size;
  }

  std::span<float> gradients() const { return values_.first(run_.parameters.size()); }

  std::span<float> totals() const { return values_.subspan(run_.parameters.size(), run_.options.totals); }

  /// Completes the payload before it is reduced. Totals and control are sums even if gradients are averaged.
  /// On a GPU it leaves the control out, which must be announced instead.
  void seal(Control control) const;
  Control control() const;
  void clear() const;

  /// Turns this rank's gradients into a local step. With Op::sum they are divided by the global
  /// batch, so they are multiplied by the number of ranks: the mean of all such steps is then a step of bsp,
  /// whatever the sizes of the batches. Unless Run::has_weighted_steps(), they become the mean over this
  /// rank's batch instead.
  void scale_for_own_step() const;
  /// Turns the result of a reduction in which only this fraction of the global batch took part into the mean
  /// over that part.
  void scale_for_fraction(float fraction) const;

 private:
  const Run& run_;
  std::span<float> values_;
};

/// Creates a Reducer whose buffer is a Payload: a parameter for each tensor, and a last one for the rest.
/// Collective.
std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator);

/// The parts of a saved state; see Synchronizer::save().
inline constexpr std::string_view method_prefix = "method/";
inline constexpr std::string_view codec_prefix = "codec/";
inline constexpr std::string_view gathered_codec_prefix = "gathered_codec/";

/// The name of Run::id in a saved state.
inline constexpr const char* run_id_name = "run_id";
/// The name under which the state of a method has Run::version, in an elastic run.
inline constexpr const char* version_name = "model_version";
/// The name of the last step in which a rank has used only its own gradient. Of the integers in the state of
/// a lockstep method, only this one differs between ranks.
inline constexpr const char* last_own_step_name = "last_own_step";
/// The name of a rank's own Attendance::absences, an array with the first and the last of each.
inline constexpr const char* absences_name = "absences";
/// The name of the plan that the method `auto` follows.
inline constexpr const char* plan_name = "plan";
/// Key prefix for the codec state of a method, such as the residuals of local SGD.
inline constexpr std::string_view method_codecs_prefix = "codecs/";
/// Key prefix for the progress of each model fragment.
inline constexpr std::string_view fragments_prefix = "fragment/";

/// Removes the codec states from a result of Driver::save_portable(), or from a rank's own entries.
void erase_codecs(State& state);
/// Adds copies of arrays to a state.
void save_arrays(State& state, std::span<const methods::StateArray> arrays,
                 Workspace& where = workspace::host());

/// Throws InvalidArgument if the array is missing or has another size.
template <class T>
void load_array(const State& state, std::string_view name, std::span<T> to,
                Workspace& where = workspace::host()) {
  const std::span<const T> values = state.array<T>(name);
  base::require(values.size() == to.size(),
                "the saved state of the method has {} values for '{}'; expected {}", values.size(), name,
                to.size());
  where.copy_and_wait(to.data(), values);
}

/// Loads those of `arrays` that the state has; that of another method may lack them. Collective: all ranks
/// throw if an array has another size on any.
void load_arrays(const Run& run, const State& state, std::span<const methods::StateArray> arrays);

/// Adds the absences that reach beyond a step to the state of a method.
void save_absences(State& method, std::span<const base::Range> absences, std::uint64_t after_step = 0);
std::vector<base::Range> absences_in(const State& method);

/// Adds copies of the arrays of a global model and its outer momentum to a state.
void save_global_model(State& state, methods::GlobalModel& global_model);
/// Loads those that the state has. Throws InvalidArgument if one has another size.
void load_global_model(const State& state, methods::GlobalModel& global_model);
/// Returns the entries of a method's state that save_global_model() has written.
State global_model_in(const State& method);

/// How the replicas make up the averaged model.
struct AveragedModel {
  bool has_parameters = false;  ///< whether the stepper has written them; otherwise they are to be averaged
  bool includes_this_rank = true;
  Rank left_out = 0;  ///< number of diverged replicas
};

/// Runs the policy of one phase. A step has at most one gradient and then at most one update, so
/// Synchronizer::next() cuts it into three calls:
///
///     begin_step()  →  [program computes]  →  after_gradient()  →  [program updates]  →  after_update()
///
/// Each of the first two may return any request, or nothing if the step is over. When `run.step` reaches
/// `until`, or `run.stopped` or `run.out_of_data` is set, that must be so on all ranks, and none may need
/// another call.
class Stepper : private base::NonCopyable {
 public:
  virtual ~Stepper() = default;

  /// A rank without data is never asked for a gradient.
  virtual std::optional<Request> begin_step(std::uint64_t until, bool has_data) = 0;
  /// `is_computed` is false if the program has given the gradient up, after is_late().
  virtual std::optional<Request> after_gradient(std::uint64_t until, bool is_computed) = 0;
  virtual void after_update(std::uint64_t until) = 0;

  /// The memory behind Synchronizer::gradients() and totals(), for the open request.
  virtual std::span<float> payload() = 0;

  /// `parameter` counts only parameters, not other tensors.
  virtual void ready(std::size_t /*parameter*/) {}

  /// Whether gradients of the open step are being reduced already, so that it cannot be withdrawn.
  virtual bool is_sending() const { return false; }

  /// See Synchronizer::is_late(). Empty if no gradient is ever given up; it has not waited then.
  virtual std::optional<bool> is_late(Seconds /*wait*/) { return {}; }

  /// Passes Run::stop_requested on, if the other ranks can learn it before the next exchange.
  virtual void request_stop() {}

  /// Finds the replicas that count for the averaged model. If the method has a way of its own to average
  /// their parameters, it writes that mean, and calls `before_writing` first. Collective, at a
  /// synchronization point.
  virtual AveragedModel write_averaged_parameters(const std::function<void()>& /*before_writing*/) {
    return {};
  }

  /// Flushes deltas that have not been exchanged yet. Collective, at a synchronization point.
  virtual void finish() {}

  /// Ends the rounds in the background without using their results, so that the stepper can be destroyed.
  /// Collective.
  virtual void close() {}

  /// The Reducer of the gradients, for its codec state; null if there is none. Throws InvalidArgument while
  /// another thread uses it.
  virtual Reducer* gradient_reducer() { return nullptr; }

  /// Adds the state of the method: what all ranks have in `common`, and what this one has on its `own`.
  virtual void save(State& /*common*/, State& /*own*/) {}

  /// Loads what save() has added to both states. Any entry may be missing. Collective.
  virtual void restore(const State& /*state*/) {}

  /// Waits for all that is in flight, without merging it. Only for lockstep methods.
  virtual void await() {}

  /// Waits for the exchange in flight, and merges it before it is due. Only for lockstep methods.
  virtual void drain() {}

  /// Makes the exchanges that were due in an earlier generation of an elastic run, but were not completed.
  /// Collective, after restore().
  virtual void make_overdue_exchanges() {}

  /// Like save(), but it waits for nobody, so it also works after a failure. An exchange in flight counts as
  /// not sent. Only for lockstep methods.
  virtual void save_portable(State& /*common*/, State& /*own*/) {}
};

/// These functions create the stepper of a policy, which must outlive it. It begins at the current
/// parameters. Collective.
std::unique_ptr<Stepper> make_stepper(Run& run, methods::LockstepPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::QuorumPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::BackgroundPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::RegistryPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::PlanningPolicy& policy);

/// Gives all ranks the parameters of the first one with data, or else of rank 0, before they become a global
/// model. The program may have made them differ, for example by clipping the common gradient only on ranks
/// with data. Collective.
void make_replicas_equal(const Run& run, bool has_data);

/// Returns how many results of rounds a slow rank may leave in its queue; see SyncOptions::max_queued_bytes.
/// It may read the available memory from /proc, so a stepper calls it only once.
std::size_t max_queued_rounds(const Run& run);

/// Sets the momentum of the optimizer to `factor` times its value.
void scale_momentum(const Run& run, float factor);

/// The error for parameters that have become infinite or NaN.
inline constexpr std::string_view divergence =
    "parameters are not finite any more; try a smaller learning rate";

/// Throws `divergence` on all ranks, and names a rank whose own parameters are not finite. Collective.
[[noreturn]] void throw_divergence(const Run& run);

}  // namespace tutti::synchronizer
