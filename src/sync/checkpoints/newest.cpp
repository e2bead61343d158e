#include "checkpoints/newest.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "checkpoints/pointer.hpp"
#include "collectives/communicator/common_errors.hpp"

namespace tutti::checkpoints {
namespace {

/// Returns the newest checkpoint that any rank has found, on the lowest such rank. Collective.
std::optional<Newest> compare_searches(Communicator& world, const CheckpointSearch& own) {
  const Label label = own.found ? label_of(own.found->checkpoint) : Label{};
  using Numbers = std::array<std::uint64_t, 6>;
  const std::vector<Numbers> all = world.allgather_value(
      Numbers{own.found ? 1U : 0U, label.position.run_number, label.position.step,
              label.position.is_final ? 1U : 0U, label.run_id, label.overwrites ? 1U : 0U},
      {.name = "newest checkpoint"});
  const auto newest = std::ranges::max_element(all);
  const auto [is_found, run_number, step, is_final, run_id, overwrites] = *newest;
  if (is_found == 0) return {};
  return Newest{.source = static_cast<Rank>(newest - all.begin()),
                .label = {{run_number, step, is_final != 0}, run_id, overwrites != 0}};
}

/// Throws if the directory of this rank has checkpoints, but only those of another run than `newest`.
void require_one_run(const std::string& run, const std::vector<Label>& own, const Newest& newest,
                     const std::string& node) {
  const auto fits = [&](const Label& label) {
    return newest.label.is_same_run(label) || newest.label.replaces(label);
  };
  if (own.empty() || std::ranges::any_of(own, fits)) return;
  base::fail<InvalidArgument>(
      "the nodes have checkpoints of two different runs in '{}': one has reached step {} on this node, and "
      "the other step {} on the node {} of rank {}. A job that found no checkpoint on its nodes may have "
      "begun the second run; move the directory of the run that you do not want to continue",
      run, own.front().position.step, newest.label.position.step, node, newest.source);
}

/// Throws if the directory of this rank points to a checkpoint that the job would lose. If a checkpoint is
/// damaged, it may be the one that the pointer means.
void require_nothing_elsewhere(const std::string& run, const std::optional<Newest>& newest, bool has_damage) {
  const auto found = find_elsewhere(run, newest ? std::optional(newest->label) : std::nullopt);
  if (found && (found->is_other_run || !has_damage)) throw_elsewhere(run, found->pointer);
}

}  // namespace

std::optional<Newest> find_newest(Communicator& world, const std::string& run, const CheckpointCheck& check,
                                  bool has_all_nodes) {
  CheckpointSearch own;
  collectives::agreed(world, [&] {
    if (world.rank() == 0) own = search(run, check);
  });
  const std::optional<Newest> of_rank_0 = compare_searches(world, own);
  collectives::agreed(world, [&] {
    if (world.rank() != 0)
      own = search(run, check, of_rank_0 ? std::optional(of_rank_0->label.position) : std::nullopt);
  });
  const std::string damage = first_nonempty_string(world, own.damage);
  std::optional<Newest> newest = compare_searches(world, own);
  if (!newest && !damage.empty())
    base::fail<base::AgreedError>(
        "{}; no other checkpoint in '{}' can be resumed, so repair the file or choose another directory",
        damage, run);
  std::string node;
  if (newest) {
    if (world.rank() == newest->source) newest->found = std::move(own.found).value_or(FoundCheckpoint{});
    newest->found.path = collectives::broadcast_string(world, newest->found.path, newest->source);
    if (!damage.empty())
      newest->found.warning = fmt::format("{}; '{}' is used instead", damage, newest->found.path);
    node = collectives::broadcast_string(world, base::host_name(), newest->source);
  }
  collectives::agreed(world, [&] {
    if (newest) require_one_run(run, own.labels, *newest, node);
    if (has_all_nodes) require_nothing_elsewhere(run, newest, !damage.empty());
  });
  return newest;
}

std::string first_nonempty_string(Communicator& world, const std::string& text) {
  const Rank first = collectives::lowest_rank_with(world, !text.empty());
  if (first == world.size()) return "";
  return collectives::broadcast_string(
      world, first == 0 ? text : fmt::format("rank {} ({}): {}", first, base::host_name(), text), first);
}

}  // namespace tutti::checkpoints
