#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "base/clock.hpp"
#include "base/named_options.hpp"
#include "methods/policies/pace.hpp"
#include "tutti/advice.hpp"
#include "tutti/types.hpp"
#include "workspace/workspace.hpp"

/// Synchronization methods keep the replicas of a model together. A method is a function from options to
/// phases. The policy of a phase decides what ranks combine, and merges it. It never communicates and reads
/// no clock, so a run can be replayed from a journal.
namespace tutti::methods {

using workspace::Array;
using workspace::Workspace;

/// The results that ranks combine.
enum class Payload : std::uint8_t {
  gradient,   ///< gradients are added up, and all ranks take the same step
  parameters  ///< each rank takes a local step, and then the replicas are averaged
};

/// Treatment of a gradient whose round has ended without it.
enum class LatePolicy : std::uint8_t {
  drop,   ///< it is not used
  carry,  ///< it is added to the next gradient of its rank, which is then used in the next possible round
  stale   ///< it is used in the next round
};

/// Treatment of the optimizer's momentum when replicas are averaged: each rank keeps its own, has the
/// average, or is reset. When a phase begins, momentum can also be divided by the number of ranks.
enum class MomentumPolicy : std::uint8_t { keep, average, reset, rescale };

/// The ranks that are one replica of local SGD, and so average their gradients in each step.
enum class ReplicaScope : std::uint8_t { rank, node, site };
inline constexpr std::array replica_scopes{ReplicaScope::rank, ReplicaScope::node, ReplicaScope::site};

/// The state of a run on which decisions depend. It is the same on all ranks.
struct StepInfo {
  std::uint64_t step = 0;  ///< number of completed steps
  bool vote = false;       ///< whether any rank has voted to combine results in this step
};

/// The ranks that this one exchanges models with in a round, in ascending order.
struct Peers {
  std::vector<Rank> from = {};  ///< ranks whose models it receives
  std::vector<Rank> to = {};    ///< ranks to which it sends its model
};

/// Returns this rank's peers in a round. Any thread may call it.
using Graph = std::function<Peers(std::uint64_t round)>;

/// A named array that a checkpoint must contain.
struct StateArray {
  std::string name;
  std::span<float> values;
};

/// The keys of the arrays of a GlobalModel in saved states. "Center" is the word of the EASGD paper.
inline constexpr std::string_view global_model_name = "center";
inline constexpr std::string_view velocity_name = "velocity of the center";
inline constexpr std::string_view automatic_velocity_name = "automatic velocity of the center";

/// Merges a replica with the mean of all replicas. The replica moves towards the global model g, which
/// follows the mean:
/// - velocity = momentum · velocity + (mean - g)
/// - g += rate · velocity, or with Nesterov momentum, rate · (momentum · velocity + mean - g)
/// - replica += pull · (g - replica)
///
/// By default, the replica becomes the mean.
///
/// **Automatic momentum** replaces the first two lines. With n replicas, a period H and h = H / (H + 32):
/// - velocity = (1 - h / √n) · velocity + h · (1 - 1 / n) · min(1, step / 500) · (mean - g)
/// - g = mean + velocity
///
/// The mean of n replicas has less noise than one, so it can take a longer step. This rule lengthens only
/// directions that last, by 1 + √n · (1 - 1 / n), and remembers them for about √n · (H + 32) steps. Nesterov
/// momentum also amplifies the noise, which ruins runs with a short period or a constant learning rate. The
/// constants were chosen on two small tasks; docs/methods.md has the results on others.
class GlobalModel {
 public:
  struct Options {
    float rate = 1;
    float momentum = 0;
    bool nesterov = false;
    float pull = 1;
    std::uint64_t automatic_period = 0;  ///< H if the momentum is automatic, otherwise 0

    bool operator==(const Options&) const = default;
  };

  /// What automatic momentum knows about an exchange.
  struct Exchange {
    double replicas = 1;  ///< n, in which a slow rank counts by its pace
    std::uint64_t step = 0;
  };

  /// All arrays. Those that the options do not need are empty.
  struct Memory {
    Array<float> values = Array<float>();
    Array<float> velocity = Array<float>();
    /// A small part of each step, so its precision hardly matters.
    Array<bfloat16> automatic_velocity = Array<bfloat16>();
  };

  /// Automatic momentum rises over so many steps: early deltas are large, and their directions do not last.
  static constexpr std::uint64_t ramp_steps = 500;

  /// Returns the factor by which automatic momentum lengthens a direction that lasts.
  static double automatic_gain(const Exchange& exchange);

  GlobalModel() = default;

  explicit GlobalModel(const Options& options) : options_(options) {}

  /// Whether the global model has an array. If it is always the mean, it has one only with `is_kept`.
  bool is_stored(bool is_kept) const { return is_kept || arrays() > 0; }

  /// Allocates the global model, and returns it; see is_stored(). The caller sets it to the parameters with
  /// which all ranks begin. All arrays of the other functions are in the same workspace.
  std::span<float> start(std::size_t count, bool is_kept = false,
                         Workspace& where = tutti::workspace::host());
  /// Continues in the memory of these arrays. A velocity that the options need and that is empty begins at 0.
  void resume(Memory memory);

  /// Frees all arrays.
  void release() { *this = GlobalModel(options_); }

  /// Merges a part of the model, which begins at element `first`.
  void merge(std::span<float> replica, std::span<const float> mean, std::size_t first = 0);

  /// Moves a global model that is stored, and leaves the replica to the caller. `delta` is mean - global
  /// model.
  void move_by(std::size_t first, std::span<const float> delta, const Exchange& exchange);

  /// Empty unless the global model is stored.
  std::span<float> values() const { return memory_.values.span(); }

  Workspace& workspace() const { return memory_.values.workspace(); }

  const Options& options() const { return options_; }

  float pull() const { return options_.pull; }

  bool is_automatic() const { return options_.automatic_period > 0; }

  bool has_momentum() const { return is_automatic() || options_.momentum > 0; }

  /// Number of arrays with the size of the model. With a rate of 1 and no momentum, the global model is the
  /// mean.
  std::size_t arrays() const { return options_.momentum > 0 ? 2 : options_.rate == 1 ? 0 : 1; }

  /// The arrays in fp32.
  std::vector<StateArray> state();

  const Memory& memory() const { return memory_; }

 private:
  /// Moves a part of a global model that has a velocity. `x` is the delta, or with `is_mean` the mean.
  void accelerate(std::size_t first, std::span<const float> x, bool is_mean);

  Options options_;
  Memory memory_;
};

/// All ranks pass through the same steps, and wait for each other when they combine results.
struct LockstepPolicy {
  Payload payload = Payload::gradient;
  /// Returns whether ranks combine their results in a step. Otherwise each takes a local step. If it is
  /// null, they combine them in every step. Without `vote` it must be a pure function of the step: it is
  /// called repeatedly, and for future steps.
  std::function<bool(const StepInfo&)> exchanges = {};
  /// Returns this rank's vote, which depends on its gradient; see StepInfo::vote. If it is null, ranks
  /// do not vote.
  std::function<bool(std::span<const float> gradient)> vote = {};
  MomentumPolicy momentum = MomentumPolicy::keep;
  GlobalModel global_model = {};
  Graph graph = {};                         ///< if it is null, replicas are averaged over all ranks
  std::vector<StateArray> vote_state = {};  ///< the only captured state that checkpoints restore
  /// Each exchange sends one fragment of the model. The delay is at most the distance to the next exchange.
  ExchangeSchedule schedule = {};
  /// Returns the fragment that the first exchange from this step on sends. If it is null, there is only one.
  std::function<std::size_t(std::uint64_t step)> fragment = {};
  Pace pace = {};
  /// Whether a replica that is not finite, or far from the others, is left out. Otherwise the first is an
  /// error.
  bool drops_diverged_replicas = false;
  /// The second moments of the optimizer are averaged in one of this many periods; 0 for never.
  std::uint64_t second_moment_interval = 0;
  ReplicaScope replica = ReplicaScope::rank;

  /// Whether the step that follows `step` completed ones ends with an exchange.
  bool exchanges_in(std::uint64_t step, bool any_vote = false) const {
    return !exchanges || exchanges({.step = step, .vote = any_vote});
  }

  /// Whether ranks send their deltas instead of their parameters. `local` and `diloco` always do. The other
  /// methods that average parameters do so only with a codec.
  bool sends_deltas(bool has_codec) const {
    return payload == Payload::parameters && !graph && (has_codec || drops_diverged_replicas);
  }

  /// Whether an exchange of deltas needs a copy of what this rank has sent, to keep the rest in the replica.
  bool keeps_sent_delta(bool has_codec) const { return has_codec || schedule.delay > 0; }
};

/// Lockstep policies follow each other, as measurements of the job suggest; see plan_for().
struct PlanningPolicy {
  /// Scales the time that bsp may lose to communication, as a fraction of a step, before it gets a codec or
  /// gives way to local steps.
  double overhead = 0.1;
  /// Whether slow ranks may get a pace below 1. It is empty until the program has chosen, and no rank skips
  /// steps in the meantime; see Synchronizer::enable_pace().
  std::optional<bool> may_skip_steps = {};
  /// Whether the run may go from local steps back to bsp, for which tutti must know all state of the
  /// optimizer. By default it may if the program lists any such state.
  std::optional<bool> may_return = {};
  ReplicaScope largest_replica = ReplicaScope::site;
  std::uint64_t steps = 0;  ///< of the run; 0 if unknown

  /// bsp learns more in a step than local SGD, so it is kept up to this overhead.
  double overhead_of_bsp() const { return 3 * overhead; }
};

/// When a round ends: when `quorum` ranks have contributed, or after `deadline` if at least one has.
struct RoundLimit {
  Rank quorum = std::numeric_limits<Rank>::max();  ///< by default, all ranks
  Seconds deadline{0};                             ///< longest duration of a round; 0 for no limit
  Seconds patience{0};  ///< a quorum ends the round only after this time, unless no rank is missing
};

/// The progress of a rank when a round begins, as far as rank 0 knows it.
struct RankProgress {
  std::uint64_t computed = 0;  ///< number of gradients that it has computed
  Seconds last_duration{0};    ///< time that the last one took
  Seconds elapsed{0};          ///< time spent on the next one, according to the last report
  /// When rank 0 received this rank's "gradient ready" message, relative to the start of the previous round;
  /// 0 if there was no such message.
  Seconds arrival{0};
};

/// Returns when the next round ends. `progress` has one element for each rank. Only rank 0 uses it, on the
/// rounds thread. A copy begins with the state of the original.
using QuorumRule = std::function<RoundLimit(const StepInfo& info, std::span<const RankProgress> progress)>;

/// Rank 0 ends a round when enough ranks have contributed. All replicas take the same steps.
struct QuorumPolicy {
  Payload payload = Payload::gradient;
  LatePolicy late = LatePolicy::drop;
  /// Whether a step with the gradients of K ranks has K / ranks of the learning rate. Otherwise it has all of
  /// it. Gradients are averaged over the samples that were used.
  bool sum = false;
  QuorumRule rule = {};
};

/// Ranks train independently, while their replicas are averaged in the background.
struct BackgroundPolicy {
  GlobalModel global_model = {};
  Graph graph = {};  ///< if it is null, replicas are averaged over all ranks
  /// True for sparse topologies such as a ring, where updates reach some ranks only over multiple hops.
  bool needs_relays = false;
  Rank quorum = 1;      ///< number of ranks with new steps that start a round
  double patience = 0;  ///< see RoundLimit::patience; in steps of the median rank
  /// Number of own steps after which a rank waits for its last contribution to be merged.
  std::uint64_t max_staleness = std::numeric_limits<std::uint64_t>::max();
};

/// Ranks or whole jobs train independently, and exchange models with a registry. See registry::MergeOptions.
struct RegistryPolicy {
  std::string registry;           ///< HOST:PORT; if it is empty, this job has a registry of its own
  std::string secret_file;        ///< file with the secret of that registry
  bool ranks_are_clients = true;  ///< whether each rank is a client; otherwise the job is one
  std::uint64_t period = 1;
  double alpha = 1;
  std::string staleness;
  std::size_t buffer = 1;
  double proximal = 0;
};

/// All ranks take the same steps, each with a part of the model. The parts do not change during a run.
struct SubnetworkPolicy {
  Rank owners = 1;      ///< number of ranks that train the same parameter
  bool blocks = false;  ///< whether blocks of a residual model are divided; otherwise hidden units
  /// Whether a rank computes with its part only. Otherwise it uses the whole model in the forward pass, and
  /// trains only its part.
  bool forward = true;
  std::uint64_t seed = 0;  ///< selects which rank trains which part
};

/// Each group of ranks takes the steps of bsp with a model of its own, and learns from those of the others.
struct DistillationPolicy {
  Rank groups = 1;
  std::uint64_t period = 1;  ///< steps between exchanges of parameters
  std::uint64_t lag = 0;     ///< steps from an exchange until its models are used
  float alpha = 1;           ///< weight of the distance to the others' outputs in the loss
  bool squared = false;  ///< whether that is the squared distance; otherwise the Kullback-Leibler divergence
  bool decay_falls = false;  ///< whether weight decay ends before the run does
};

/// The way to take steps, with one alternative for each kind of stepper.
using Policy = std::variant<LockstepPolicy, PlanningPolicy, QuorumPolicy, BackgroundPolicy, RegistryPolicy,
                            SubnetworkPolicy, DistillationPolicy>;

/// The memory and checkpoint space that a policy needs on top of bsp's.
struct Footprint {
  double models = 0;         ///< number of models without optimizer state in the memory of a rank
  double global_models = 0;  ///< number of models without optimizer state in a checkpoint
  double replicas = 0;       ///< number of models with optimizer state in a checkpoint
};

/// A part of a run in which steps are taken in the same way. It ends when the next one begins.
struct Phase {
  std::uint64_t first_step = 0;  ///< number of steps before the phase
  Policy policy = {};
  MomentumPolicy momentum = MomentumPolicy::keep;  ///< treatment of the previous phase's momentum
  std::string note = {};                           ///< information for the user before the run
  bool supports_membership = false;                ///< that of its Method
  bool may_scale_rate = false;                     ///< in a short run; see synchronizer::RateScaling

  /// Whether ranks add up gradients in some steps. Otherwise only parameters are sent.
  bool adds_gradients() const;
  /// See LockstepPolicy::sends_deltas().
  bool sends_deltas(bool has_codec) const;
  /// Whether results depend on the speed of ranks and network.
  bool depends_on_time() const;
  /// Whether ranks exchange at agreed steps of the run, and wait for each other there.
  bool is_lockstep() const;
  /// Whether slow ranks may skip some of the steps in between.
  bool skips_steps() const;
  Footprint footprint(Rank ranks, bool has_codec) const;
};

/// Whether a phase has this policy.
template <class P>
bool has(const Phase& phase) {
  return std::holds_alternative<P>(phase.policy);
}

/// Returns the phase that contains the step after `step` steps.
Phase& phase_at(std::span<Phase> phases, std::uint64_t step);

/// Whether the phases are those of plain bsp.
bool is_bsp(std::span<const Phase> phases);

/// Whether a run with this codec, which may be empty, can compress anything. Second moments count,
/// since they travel as bf16.
bool may_compress(std::span<const Phase> phases, std::string_view codec);

/// Throws InvalidArgument if a pace is given for more ranks than a job has. An elastic run may get them
/// later.
void require_pace_of_known_ranks(std::span<const Phase> phases, Rank ranks);

/// These functions say why a method cannot be combined with something. They return nothing if it can. Errors
/// of the Synchronizer and the table of conflicts of `tutti train` use them.
std::string_view why_no_codec(std::span<const Phase> phases);
std::string_view why_no_replay(std::span<const Phase> phases);
std::string_view why_no_uneven_data(std::span<const Phase> phases);
std::string_view why_only_built_in(std::span<const Phase> phases);  ///< the model of another program

/// The input of a method.
struct Setup {
  OptionParser& options;
  Rank rank;
  Rank ranks;
  std::uint64_t steps;
  std::uint64_t seed;
};

/// The methods that users should choose from, in the order in which listings show them. The others reproduce
/// papers, and need not support every feature.
inline constexpr std::array<std::string_view, 4> main_methods{"bsp", "local", "diloco", "auto"};

/// Everything that tutti knows about a method, apart from what follows from its phases.
struct Method {
  std::string_view name;
  std::string_view summary;
  std::string_view source;  ///< the paper, or "our reconstruction of ..." if its algorithm was not available
  std::vector<Phase> (*make)(Setup& setup);  ///< returns the phases, of which the first begins at step 0
  /// Options with which the method gives the bits of bsp, with the same payload. A method that sends deltas
  /// rounds differently. # stands for the number of ranks.
  std::string_view neutral;
  /// For tests: options that run other code than the defaults. They must be valid for any number of ranks.
  std::vector<std::string_view> variants = {};
  Advice advice = {};
  /// Whether an elastic run can transfer its state, and continue from any step with other ranks.
  bool supports_membership = false;

  bool is_main() const;
};

/// Returns all methods, in the order of their file names. CMake generates this function.
std::span<const Method> all_methods();
/// Returns the method that a spec names. Throws InvalidArgument as make_phases() does.
const Method& find_method(std::string_view spec, std::string_view label = "method");

/// Returns the name and the neutral options of a method, for this number of ranks.
std::string neutral_spec(const Method& method, Rank ranks);

/// Some defaults depend on the number of ranks. Listings show those for this number.
inline constexpr Rank listed_ranks = 4;
/// Returns a function that reads the options of a method, for listings.
base::ReadOptions options_reader(const Method& method, Rank ranks = listed_ranks);

/// Creates the phases of a method from a spec such as "local:period=8". Throws InvalidArgument that lists the
/// known names or options, and refers to the spec as `label`. `steps` may be 0 if it is unknown.
std::vector<Phase> make_phases(std::string_view text, Rank rank, Rank ranks, std::uint64_t steps,
                               std::uint64_t seed, std::string_view label = "method");

// ---- Common parts of methods

/// Returns a function for LockstepPolicy::exchanges that is true in every period-th step.
std::function<bool(const StepInfo&)> every(std::uint64_t period, std::uint64_t first_step = 0);
/// Returns a rule for rounds that always end in the same way.
QuorumRule always(const RoundLimit& limit);

/// The advice for methods whose ranks compute with parameters that are several steps old.
Advice stale_step_advice();

/// Returns the number of steps of the run. Throws InvalidArgument if it is unknown.
std::uint64_t required_steps(const Setup& setup, std::string_view method);

/// Reads the option "optimizer-state=keep|average|reset".
MomentumPolicy momentum_from(OptionParser& options);
/// Converts a value of the option "replica".
ReplicaScope replica_scope_named(std::string_view name);
/// Reads the option "late=drop|carry|stale".
LatePolicy late_policy_from(OptionParser& options);
/// Reads the option "merge=sum|mean". Returns true for sum.
bool merges_by_sum(OptionParser& options);

}  // namespace tutti::methods
