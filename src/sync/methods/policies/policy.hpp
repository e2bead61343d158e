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

/// A synchronization method decides when and how the replicas of a model are combined. A method turns its
/// options into a list of phases, and each phase has a policy. A policy never communicates and never reads a
/// clock, so a run can be replayed from its journal. The steppers in src/sync/synchronizer carry out the
/// policies.
namespace tutti::methods {

using workspace::Array;
using workspace::Workspace;

/// What the ranks exchange: gradients as in DDP, or parameters as in local SGD.
enum class Payload : std::uint8_t {
  gradient,   ///< gradients are added up, and all ranks take the same step
  parameters  ///< each rank takes a local step, and then the replicas are averaged
};

/// What happens to a straggler's gradient that arrives after its round has ended.
enum class LatePolicy : std::uint8_t {
  drop,   ///< discard the gradient
  carry,  ///< add it to the rank's next gradient, and use the sum in the next possible round
  stale   ///< use it in the next round, although it was computed from older parameters
};

/// What happens to the state of the inner optimizer when replicas are averaged: each rank keeps its own
/// state, the states are averaged, or they are reset. `rescale` divides the momentum by the number of ranks,
/// and applies only at the start of a phase.
enum class MomentumPolicy : std::uint8_t { keep, average, reset, rescale };

/// Which ranks form one replica of local SGD. The ranks of a replica average their gradients in every step.
enum class ReplicaScope : std::uint8_t { rank, node, site };
inline constexpr std::array replica_scopes{ReplicaScope::rank, ReplicaScope::node, ReplicaScope::site};

/// Whether Adam's learning rate is raised in a short run; see synchronizer::RateScaling. With `suggested`,
/// the learning rate is unchanged, and the user is told about the option.
enum class ScaleRate : std::uint8_t { off, suggested, on };

/// The input of a policy's decisions in one step. All ranks see the same values.
struct StepInfo {
  std::uint64_t step = 0;  ///< number of completed steps
  bool vote = false;       ///< whether any rank has voted to combine results in this step
};

/// The ranks with which this rank exchanges models in a round of gossip, in ascending order.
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

/// The global model g and its outer optimizer, in the terms of DiLoCo. The difference mean - g between the
/// mean of the replicas and the global model is the mean delta, which is the negative of DiLoCo's
/// pseudo-gradient. An exchange takes one outer step, and then moves the replica towards the new global
/// model:
/// - velocity = momentum · velocity + (mean - g)
/// - g += rate · velocity, or with Nesterov momentum, rate · (momentum · velocity + mean - g)
/// - replica += pull · (g - replica)
///
/// With the default options, this is plain averaging: the replica becomes the mean.
///
/// **Automatic momentum** replaces the first two lines. The mean of n replicas is less noisy than a single
/// replica, so the global model can take a larger step. With a period H, h = H / (H + 16), the gain
/// G = √n · (1 - 1 / n), and the mean delta d, each weight is updated like this:
/// - extra = the velocity, clamped between 0 and 1.5 · G · d, and to ±|mean|
/// - g = mean + extra
/// - velocity += a · d - h / √n · extra, where a = h · (1 - 1 / n) · min(1, step / 100)
///
/// A weight thus never moves against the mean delta, or without one, nor past zero. The velocity loses only
/// what has been applied, so a direction that persists over many exchanges is amplified by 1 + G, even if
/// noise or a sparse codec often holds the weight back. Nesterov momentum amplifies the noise as well, which
/// ruins runs with a short period or a constant learning rate.
///
/// The term a · d is limited to ±(|velocity| + a · |mean| / 8). A jump, as when the program resets a weight,
/// therefore hardly enters the velocity, which would amplify the part of the jump that a codec sends later.
///
/// The constants were tuned on small tasks. A larger bound destabilizes a GAN, and a shorter ramp hurts runs
/// with few exchanges at a high learning rate. docs/results.md has the results.
class GlobalModel {
 public:
  struct Options {
    float rate = 1;  ///< the outer learning rate
    float momentum = 0;
    bool nesterov = false;
    float pull = 1;  ///< how far a replica moves towards the global model; below 1 as in EASGD
    std::uint64_t automatic_period = 0;  ///< H if the momentum is automatic, otherwise 0

    bool operator==(const Options&) const = default;
  };

  /// The inputs of the automatic momentum in one exchange.
  struct Exchange {
    double replicas = 1;  ///< the n of the formulas; a slow replica counts as less than one
    std::uint64_t step = 0;
  };

  /// The global model and the outer momentum. An array is empty if the options do not need it.
  struct Memory {
    Array<float> values = Array<float>();
    Array<float> velocity = Array<float>();
    /// Stored as bf16, because this velocity is only a small part of each outer step.
    Array<bfloat16> automatic_velocity = Array<bfloat16>();
  };

  /// Returns the gain G of the automatic momentum for this number of replicas.
  static double automatic_gain(double replicas);

  GlobalModel() = default;

  explicit GlobalModel(const Options& options) : options_(options) {}

  /// Whether the global model needs an array of its own. With plain averaging, the global model is just the
  /// latest mean, and is stored only if the caller asks for it with `is_kept`.
  bool is_stored(bool is_kept) const { return is_kept || arrays() > 0; }

  /// Allocates the global model in `where` and returns it; see is_stored(). The caller must fill it with the
  /// initial parameters. Arrays that are passed to the other functions must be in the same workspace.
  std::span<float> start(std::size_t count, bool is_kept = false,
                         Workspace& where = tutti::workspace::host());
  /// Takes over existing arrays without copying them. A velocity that is needed but empty starts at 0.
  void resume(Memory memory);

  /// Frees all arrays.
  void release() { *this = GlobalModel(options_); }

  /// Takes the outer step and updates the replica, for the part of the model that begins at element `first`.
  void merge(std::span<float> replica, std::span<const float> mean, std::size_t first = 0);

  /// Takes the outer step for the part of the model that begins at element `first`, but leaves the replica to
  /// the caller. `delta` is the mean minus the global model. The global model must be stored.
  void move_by(std::size_t first, std::span<const float> delta, const Exchange& exchange);

  /// Empty unless the global model is stored.
  std::span<float> values() const { return memory_.values.span(); }

  Workspace& workspace() const { return memory_.values.workspace(); }

  const Options& options() const { return options_; }

  float pull() const { return options_.pull; }

  bool is_automatic() const { return options_.automatic_period > 0; }

  bool has_momentum() const { return is_automatic() || options_.momentum > 0; }

  /// Returns the number of model-sized fp32 arrays that the outer optimizer needs. Plain averaging needs
  /// none.
  std::size_t arrays() const { return options_.momentum > 0 ? 2 : options_.rate == 1 ? 0 : 1; }

  /// Returns the fp32 arrays for a checkpoint. They do not include the automatic velocity, which is bf16.
  std::vector<StateArray> state();

  const Memory& memory() const { return memory_; }

 private:
  /// Takes an outer step with momentum. `x` is the mean if `is_mean` is true, and otherwise the delta.
  void accelerate(std::size_t first, std::span<const float> x, bool is_mean);

  Options options_;
  Memory memory_;
};

/// The policy of bsp and local SGD. All ranks go through the same sequence of steps, and wait for each other
/// at every exchange.
struct LockstepPolicy {
  Payload payload = Payload::gradient;
  /// Returns whether a step ends with an exchange; otherwise the step is local. If this function is null,
  /// every step has an exchange. Unless `vote` is set, the function must depend only on the step number,
  /// because it is called repeatedly and also for future steps.
  std::function<bool(const StepInfo&)> exchanges = {};
  /// Returns whether this rank asks for an exchange, given its gradient; see StepInfo::vote. If this function
  /// is null, the ranks do not vote.
  std::function<bool(std::span<const float> gradient)> vote = {};
  MomentumPolicy momentum = MomentumPolicy::keep;
  GlobalModel global_model = {};
  Graph graph = {};  ///< if it is null, replicas are averaged over all ranks
  /// The state of `vote` and `exchanges`. Checkpoints restore these arrays, but no other captured variable.
  std::vector<StateArray> vote_state = {};
  /// Each exchange sends one fragment of the model, and must be merged before the next exchange starts.
  ExchangeSchedule schedule = {};
  /// Returns the index of the fragment that the next exchange sends, at or after the given step. If this
  /// function is null, the whole model is one fragment.
  std::function<std::size_t(std::uint64_t step)> fragment = {};
  Pace pace = {};
  /// Whether an exchange leaves out a replica that has infinities or NaNs, or is far from the other replicas.
  /// If false, infinities and NaNs are an error.
  bool drops_diverged_replicas = false;
  /// Adam's second moments are averaged once in this many periods; 0 means never.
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

  /// Whether a rank must keep a copy of the delta that it has sent. The merge needs the copy to preserve what
  /// was not sent: the compression error, and the progress during a delayed exchange.
  bool keeps_sent_delta(bool has_codec) const { return has_codec || schedule.delay > 0; }
};

/// The policy of `auto`. The run measures itself, and switches between settings of bsp and local SGD, which
/// are called plans. See plan_for() and Replanner.
struct PlanningPolicy {
  /// The tolerance for communication time, as a fraction of a step. With a larger value, bsp spends more time
  /// on communication before it gets a codec or is replaced by local SGD.
  double overhead = 0.1;
  /// Whether stragglers may skip steps; see pace.hpp. The value is empty until the program has chosen, and no
  /// rank skips steps until then; see Synchronizer::enable_pace().
  std::optional<bool> may_skip_steps = {};
  /// Whether the run may return from local SGD to bsp. A return averages the optimizer state, so tutti must
  /// know all of that state. If the value is empty, a return is allowed if the program has registered any
  /// optimizer state.
  std::optional<bool> may_return = {};
  ReplicaScope largest_replica = ReplicaScope::site;
  std::uint64_t steps = 0;  ///< the length of the run; 0 if unknown

  /// bsp makes more progress per step than local SGD, so bsp is preferred until its steps are slower by this
  /// fraction.
  double overhead_of_bsp() const { return 3 * overhead; }
};

/// The condition that ends a round: `quorum` ranks have contributed, or `deadline` has passed and at least
/// one rank has contributed.
struct RoundLimit {
  Rank quorum = std::numeric_limits<Rank>::max();  ///< by default, all ranks
  Seconds deadline{0};                             ///< longest duration of a round; 0 for no limit
  /// Until a round is this old, it waits for the remaining ranks, even if it already has its quorum.
  Seconds patience{0};
};

/// The progress of a rank when a round begins, as far as rank 0 knows it.
struct RankProgress {
  std::uint64_t computed = 0;  ///< number of gradients that it has computed
  Seconds last_duration{0};    ///< compute time of its latest gradient
  Seconds elapsed{0};          ///< time spent on its current gradient, according to its last report
  /// When rank 0 received this rank's "gradient ready" message, relative to the start of the previous round;
  /// 0 if there was no such message.
  Seconds arrival{0};
};

/// Returns the limit of the next round. `progress` has one element for each rank. Only the rounds thread of
/// rank 0 calls the rule. A rule may have state, and a copy of the rule starts with the state of the
/// original.
using QuorumRule = std::function<RoundLimit(const StepInfo& info, std::span<const RankProgress> progress)>;

/// The policy of backup workers and asynchronous SGD. Rank 0 ends a round when enough ranks have contributed,
/// and all replicas apply the result of every round. This quorum is a number of contributions to one
/// reduction; unlike torchft's quorum, it has nothing to do with membership.
struct QuorumPolicy {
  Payload payload = Payload::gradient;
  LatePolicy late = LatePolicy::drop;
  /// Whether the learning rate is multiplied by K / ranks in a step that has the gradients of only K ranks.
  /// In either case, the gradient is the average over the samples that were used.
  bool scales_learning_rate = false;
  QuorumRule rule = {};
};

/// Ranks train independently, while their replicas are averaged in the background.
struct BackgroundPolicy {
  GlobalModel global_model = {};
  Graph graph = {};  ///< if it is null, replicas are averaged over all ranks
  /// True for sparse topologies such as a ring, where updates reach some ranks only over multiple hops.
  bool needs_relays = false;
  Rank quorum = 1;      ///< a round needs new replicas from this many ranks
  double patience = 0;  ///< see RoundLimit::patience; in units of the median step time
  /// The staleness bound: after this many local steps, a rank waits until its last contribution is merged.
  std::uint64_t max_staleness = std::numeric_limits<std::uint64_t>::max();
};

/// Ranks or whole jobs train independently, and exchange models with a parameter server, which is called a
/// registry. See registry::MergeOptions.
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

/// All ranks take the same steps, but each rank trains only a subnetwork. The subnetworks are fixed for the
/// whole run.
struct SubnetworkPolicy {
  Rank owners = 1;      ///< number of ranks that train the same parameter
  bool blocks = false;  ///< whether the ranks divide the residual blocks, or else the hidden units
  /// Whether the forward pass uses only the rank's subnetwork. Otherwise the forward pass uses the whole
  /// model, and only the gradient is masked.
  bool forward = true;
  std::uint64_t seed = 0;  ///< selects which rank trains which part
};

/// Codistillation: each group of ranks trains its own model with bsp, and also learns from the outputs of the
/// other groups' models.
struct DistillationPolicy {
  Rank groups = 1;
  std::uint64_t period = 1;           ///< steps between exchanges of parameters
  std::uint64_t lag = 0;              ///< steps from an exchange until its models are used
  float alpha = 1;                    ///< weight of the distillation term in the loss
  bool squared = false;               ///< whether that term is the squared error, or else the KL divergence
  bool reduces_weight_decay = false;  ///< whether weight decay is reduced to 0 during the run
};

/// Each alternative is carried out by its own kind of stepper.
using Policy = std::variant<LockstepPolicy, PlanningPolicy, QuorumPolicy, BackgroundPolicy, RegistryPolicy,
                            SubnetworkPolicy, DistillationPolicy>;

/// The memory and checkpoint space that a policy needs on top of bsp's.
struct Footprint {
  double models = 0;         ///< number of models without optimizer state in the memory of a rank
  double global_models = 0;  ///< number of models without optimizer state in a checkpoint
  double replicas = 0;       ///< number of models with optimizer state in a checkpoint
};

/// A range of steps with one policy, such as the bsp warm-up of local SGD. A phase ends where the next
/// begins.
struct Phase {
  std::uint64_t first_step = 0;  ///< number of steps before the phase
  Policy policy = {};
  MomentumPolicy momentum = MomentumPolicy::keep;  ///< applied to the optimizer when the phase begins
  /// `tutti train` prints this before the run
  std::string note = {};
  bool supports_membership = false;  ///< a copy of Method::supports_membership
  ScaleRate scale_rate = ScaleRate::off;

  /// Whether ranks add up gradients in some steps. Otherwise only parameters are sent.
  bool adds_gradients() const;
  /// See LockstepPolicy::sends_deltas().
  bool sends_deltas(bool has_codec) const;
  /// Whether results depend on the speed of ranks and network.
  bool depends_on_time() const;
  /// Whether the ranks exchange at fixed steps, and wait for each other there.
  bool is_lockstep() const;
  /// Whether stragglers may skip some of the steps between two exchanges.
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

/// Whether a run may send anything in compressed form. `codec` may be empty. Averaged second moments count as
/// compressed, because they are sent as bf16.
bool may_compress(std::span<const Phase> phases, std::string_view codec);

/// Throws InvalidArgument if the option `pace` has more values than the job has ranks. An elastic run does
/// not call this function, because more members may join later.
void require_pace_of_known_ranks(std::span<const Phase> phases, Rank ranks);

/// Each of these functions returns the reason why a method cannot be combined with a feature, or an empty
/// string if it can. The reasons appear in errors of the Synchronizer and in the table of conflicts of `tutti
/// train`.
std::string_view why_no_codec(std::span<const Phase> phases);
std::string_view why_no_replay(std::span<const Phase> phases);
std::string_view why_no_uneven_data(std::span<const Phase> phases);
/// Returns why the method can train only the built-in models of `tutti train`.
std::string_view why_only_built_in(std::span<const Phase> phases);

/// The arguments from which a method creates its phases.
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

/// The descriptor of a method. Properties that can be derived from the phases are functions of Phase instead.
struct Method {
  std::string_view name;
  std::string_view summary;
  std::string_view source;  ///< the paper, or "our reconstruction of ..." if its algorithm was not available
  std::vector<Phase> (*make)(Setup& setup);  ///< returns the phases, of which the first begins at step 0
  /// Options with which the method is bit-identical to bsp with the same payload, which a test checks.
  /// Methods that send deltas match only up to rounding. The character # stands for the number of ranks.
  std::string_view neutral;
  /// For tests: option strings that cover code which the defaults do not reach. They must be valid for any
  /// number of ranks.
  std::vector<std::string_view> variants = {};
  Advice advice = {};
  /// Whether the method works in an elastic run. Its state must be transferable to a newcomer, and it must be
  /// able to continue from any step with a different set of ranks.
  bool supports_membership = false;

  bool is_main() const;
};

/// Returns all methods, in the order of their file names. CMake generates this function.
std::span<const Method> all_methods();
/// Returns the method that a spec names. Throws InvalidArgument as make_phases() does.
const Method& find_method(std::string_view spec, std::string_view label = "method");

/// Returns the name and the neutral options of a method, for this number of ranks.
std::string neutral_spec(const Method& method, Rank ranks);

/// Some defaults depend on the number of ranks. Listings of the methods show the defaults for this many
/// ranks.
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
/// Returns a rule that gives every round the same limit.
QuorumRule always(const RoundLimit& limit);

/// The advice for methods whose ranks compute with parameters that are several steps old.
Advice stale_step_advice();

/// Returns the number of steps of the run. Throws InvalidArgument if it is unknown.
std::uint64_t required_steps(const Setup& setup, std::string_view method);

/// Reads the option "optimizer-state=keep|average|reset".
MomentumPolicy momentum_from(OptionParser& options);
/// Reads the option scale-rate.
ScaleRate scale_rate_from(OptionParser& options);
/// Converts a value of the option "replica".
ReplicaScope replica_scope_named(std::string_view name);
/// Reads the option "late=drop|carry|stale".
LatePolicy late_policy_from(OptionParser& options);
/// Reads the option "merge=sum|mean". Returns true for sum.
bool merges_by_sum(OptionParser& options);

}  // namespace tutti::methods
