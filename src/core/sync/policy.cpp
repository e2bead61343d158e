#include "sync/policy.hpp"

#include <algorithm>
#include <array>

#include "base/error.hpp"
#include "base/spelling.hpp"

namespace tutti::sync {
namespace {

/// Returns the center of a policy. Null if it has none.
Center* center_of(Policy& policy) {
  if (auto* const lockstep = std::get_if<LockstepPolicy>(&policy)) return &lockstep->center;
  if (auto* const background = std::get_if<BackgroundPolicy>(&policy)) return &background->center;
  return nullptr;
}

Footprint space_of(const LockstepPolicy& policy, Rank ranks) {
  if (policy.payload == Payload::gradient && !policy.exchanges) return {};
  return {.models = 2 + static_cast<double>(policy.center.arrays()), .replicas = static_cast<double>(ranks)};
}

Footprint space_of(const QuorumPolicy& policy, Rank ranks) {
  return {.models = 4, .replicas = policy.payload == Payload::parameters ? static_cast<double>(ranks) : 0};
}

Footprint space_of(const BackgroundPolicy& policy, Rank ranks) {
  return {.models = 7 + static_cast<double>(policy.center.arrays()), .replicas = static_cast<double>(ranks)};
}

Footprint space_of(const RegistryPolicy& policy, Rank ranks) {
  return {.models = 2, .replicas = policy.of_ranks ? static_cast<double>(ranks) : 0};
}

/// The whole model is in memory while it is tested.
Footprint space_of(const SubnetworkPolicy& policy, Rank ranks) {
  return {.models = 2, .replicas = policy.owners < ranks ? static_cast<double>(policy.owners) : 0};
}

/// Each rank has the models of all groups twice, and a checkpoint contains them besides the replicas.
Footprint space_of(const DistillationPolicy& policy, Rank /*ranks*/) {
  if (policy.groups == 1) return {};
  return {.models = 2 + 2.0 * policy.groups, .replicas = 3.0 * policy.groups};
}

}  // namespace

void Center::start(std::span<const float> parameters) {
  center_.clear();
  velocity_.clear();
  if (arrays() > 0) center_.assign(parameters.begin(), parameters.end());
  if (arrays() > 1) velocity_.assign(parameters.size(), 0);
}

void Center::merge(std::span<float> replica, std::span<const float> mean) {
  if (center_.empty()) {
    move_towards(replica, mean, options_.pull);
    return;
  }
  if (velocity_.empty()) move_towards(center_, mean, options_.rate);
  for (std::size_t i = 0; i < velocity_.size(); ++i) {
    const float moved = mean[i] - center_[i];
    velocity_[i] = options_.momentum * velocity_[i] + moved;
    center_[i] +=
        options_.rate * (options_.nesterov ? options_.momentum * velocity_[i] + moved : velocity_[i]);
  }
  move_towards(replica, center_, options_.pull);
}

std::vector<StateArray> Center::state() {
  std::vector<StateArray> arrays;
  if (!center_.empty()) arrays.push_back({"center", center_});
  if (!velocity_.empty()) arrays.push_back({"velocity of the center", velocity_});
  return arrays;
}

bool Phase::adds_gradients() const {
  if (const auto* const lockstep = std::get_if<LockstepPolicy>(&policy))
    return lockstep->payload == Payload::gradient;
  if (const auto* const quorum = std::get_if<QuorumPolicy>(&policy))
    return quorum->payload == Payload::gradient;
  if (const auto* const registry = std::get_if<RegistryPolicy>(&policy)) return !registry->of_ranks;
  return !has<BackgroundPolicy>(*this);
}

bool Phase::depends_on_time() const {
  return has<QuorumPolicy>(*this) || has<BackgroundPolicy>(*this) || has<RegistryPolicy>(*this);
}

Footprint Phase::footprint(Rank ranks) const {
  return std::visit([ranks](const auto& one) { return space_of(one, ranks); }, policy);
}

void Phase::start(std::span<const float> parameters) {
  if (Center* const center = center_of(policy)) center->start(parameters);
}

std::vector<StateArray> Phase::state() {
  std::vector<StateArray> arrays;
  if (Center* const center = center_of(policy)) arrays = center->state();
  // In the background, each rank merges at its own pace.
  for (StateArray& array : arrays) array.differs = has<BackgroundPolicy>(*this);
  if (const auto* const lockstep = std::get_if<LockstepPolicy>(&policy))
    arrays.insert(arrays.end(), lockstep->vote_state.begin(), lockstep->vote_state.end());
  return arrays;
}

Phase& phase_at(std::span<Phase> phases, std::uint64_t step) {
  return *std::ranges::find_if(phases.rbegin(), phases.rend(),
                               [step](const Phase& phase) { return phase.first_step <= step; });
}

std::vector<Phase> make_phases(std::string_view text, Rank rank, Rank ranks, std::uint64_t steps,
                               std::uint64_t seed) {
  base::refuse_old_names("--sync", "--sync", text);
  const std::string_view name = text.substr(0, text.find(':'));
  std::vector<std::string_view> names;
  for (const Method& method : methods()) {
    names.push_back(method.name);
    if (method.name != name) continue;
    base::OptionParser options(fmt::format("--sync {}", name),
                               text.substr(std::min(name.size() + 1, text.size())));
    Setup setup{options, rank, ranks, steps, seed};
    auto phases = method.make(setup);
    options.finish();
    return phases;
  }
  base::fail<InvalidArgument>("--sync '{}': unknown method; known are {}{}", name, fmt::join(names, ", "),
                              base::suggestion(name, names));
}

void move_towards(std::span<float> to, std::span<const float> from, float part) {
  base::require(to.size() == from.size(), "{} parameters where {} are expected", from.size(), to.size());
  if (part == 1) {
    std::ranges::copy(from, to.begin());
    return;
  }
  for (std::size_t i = 0; i < to.size(); ++i) to[i] += part * (from[i] - to[i]);
}

std::function<bool(const StepInfo&)> every(std::uint64_t period, std::uint64_t first_step) {
  return [=](const StepInfo& view) { return (view.step - first_step + 1) % period == 0; };
}

QuorumRule always(const RoundLimit& limit) {
  return [limit](const StepInfo&, std::span<const RankProgress>) { return limit; };
}

MomentumPolicy momentum_from(base::OptionParser& options) {
  return static_cast<MomentumPolicy>(options.index("momentum", {"keep", "average", "reset"}));
}

LatePolicy late_policy_from(base::OptionParser& options) {
  return static_cast<LatePolicy>(options.index("late", {"drop", "carry", "stale"}));
}

bool merges_by_sum(base::OptionParser& options) {
  return options.choice("merge", {"sum", "mean"}) == "sum";
}

}  // namespace tutti::sync
