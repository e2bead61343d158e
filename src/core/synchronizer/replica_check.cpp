#include "synchronizer/replica_check.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <utility>

#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/internal.hpp"
#include "collectives/communicator/state.hpp"
#include "synchronizer/diverged_alone.hpp"

namespace tutti::synchronizer {
namespace {

constexpr double max_ratio = 30;
/// A change below this fraction of the model's norm does no harm. Without this bound, the rounding of bf16
/// or one hard sample late in training would stand out among changes that are nearly 0.
constexpr double negligible = 1.0 / 64;
/// A replica that is dropped this often stays bad, unless it was sound for two periods in between.
constexpr std::uint8_t max_drops = 3;

/// Of two middle values, it returns the upper.
double median_of(std::vector<double> values) {
  const auto middle = values.begin() + std::ssize(values) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

/// Whether a change tells how large the changes of a healthy rank are.
bool is_reference(const Report& report) {
  return report.steps > 0 && report.norm > 0 && std::isfinite(report.norm);
}

bool is_far_above_others(const Report& own, std::span<const Report> reports) {
  std::vector<double> others;
  for (const Report& other : reports) {
    if (&other == &own || !is_reference(other)) continue;
    others.push_back(static_cast<double>(other.norm) * std::max(1.0, 1.0 * own.steps / other.steps));
  }
  return !others.empty() && static_cast<double>(own.norm) > max_ratio * median_of(std::move(others));
}

}  // namespace

Weights weights_of(std::span<const Report> reports, const std::vector<bool>& counts) {
  std::vector<double> paces;
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    if (counts[rank] && reports[rank].pace > 0) paces.push_back(static_cast<double>(reports[rank].pace));
  }
  Weights weights{.ranks = static_cast<Rank>(paces.size())};
  const double highest = paces.empty() ? 1 : std::ranges::max(paces);
  for (const double pace : paces) {
    weights.replicas += pace / highest;
    weights.divisor += std::sqrt(pace / highest);
  }
  return weights;
}

CommonModel common_model_of(const Run& run, const std::vector<bool>& is_sound, bool has_parameters) {
  return {.has_parameters = has_parameters,
          .includes_this_rank = is_sound[static_cast<std::size_t>(run.world.rank())],
          .left_out = static_cast<Rank>(std::ranges::count(is_sound, false))};
}

ReplicaCheck::ReplicaCheck(Run& run, std::size_t fragments, bool drops)
    : run_(run), drops_(drops), fragments_(fragments) {}

void ReplicaCheck::count_step() {
  for (History& fragment : fragments_) ++fragment.steps;
}

Report ReplicaCheck::report(std::size_t fragment, double norm, std::span<const float> center,
                            double pace) const {
  const History& last = fragments_[fragment];
  constexpr float max_steps = std::numeric_limits<std::uint16_t>::max();
  Report own{.norm = norm <= static_cast<double>(std::numeric_limits<float>::max())
                         ? static_cast<float>(norm)
                         : std::numeric_limits<float>::infinity(),
             .pace = static_cast<float>(pace),
             .steps = static_cast<std::uint16_t>(std::min(last.steps, max_steps)),
             .drops = static_cast<std::uint8_t>(recent_drops_)};
  if (!std::isfinite(own.norm)) {
    own.size = Report::Size::outlier;
  } else if (drops_ && run_.world.size() > 1 && norm > max_ratio * static_cast<double>(last.norm) &&
             norm > negligible * norm_of(center)) {
    own.size = last.norm > 0 ? Report::Size::outlier : Report::Size::unknown;
  }
  return own;
}

std::vector<bool> ReplicaCheck::judge(std::span<const Report> reports) const {
  std::vector<bool> is_sound;
  for (const Report& report : reports)
    is_sound.push_back(report.size == Report::Size::usual ||
                       (std::isfinite(report.norm) && !is_far_above_others(report, reports)));
  return is_sound;
}

void ReplicaCheck::require_any_sound(std::span<const Report> reports,
                                     const std::vector<bool>& is_sound) const {
  const auto bad = std::ranges::count(is_sound, false);
  if (bad == 0) return;
  const bool any_trains = std::ranges::any_of(reports, [](const Report& each) { return each.pace > 0; });
  if (!drops_ || bad == std::ssize(reports) || (any_trains && weights_of(reports, is_sound).ranks == 0))
    throw_divergence(run_);
}

void ReplicaCheck::require_recoverable(std::span<const Report> reports,
                                       const std::vector<bool>& is_sound) const {
  require_any_sound(reports, is_sound);
  const auto stays_bad = [&](std::size_t rank) {
    return !is_sound[rank] && reports[rank].drops + 1 >= max_drops;
  };
  bool any_stays_bad = false;
  for (std::size_t rank = 0; rank < reports.size(); ++rank) any_stays_bad = any_stays_bad || stays_bad(rank);
  if (!any_stays_bad) return;
  const std::string own_error =
      stays_bad(static_cast<std::size_t>(run_.world.rank()))
          ? fmt::format(
                "this replica has diverged {} times within a few exchanges: it was not finite or far from "
                "the others, although it had been reset to the common model; check the hardware and the data "
                "of this rank{}",
                max_drops,
                run_.optimizer.size() == 0
                    ? ", and pass the state of the optimizer with Role::momentum and Role::second_moment, so "
                      "that it is reset too"
                    : "")
          : "";
  if (!run_.is_elastic) collectives::agree_on_error(run_.world, own_error);
  if (!own_error.empty()) throw DivergedAlone(own_error);
}

void ReplicaCheck::record(std::size_t fragment, std::span<const Report> reports,
                          const std::vector<bool>& is_sound) {
  History& last = fragments_[fragment];
  const auto own = static_cast<std::size_t>(run_.world.rank());
  last.steps -= static_cast<float>(reports[own].steps);
  if (is_sound[own] && reports[own].steps > 0 &&
      ++sound_exchanges_ >= 2 * static_cast<float>(fragments_.size()))
    recent_drops_ = 0;

  std::vector<double> norms;
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    if (is_sound[rank] && is_reference(reports[rank]))
      norms.push_back(static_cast<double>(reports[rank].norm));
  }
  if (norms.empty()) return;
  // It moves in bounded steps, so that neither one quiet exchange nor an outlier that nobody could judge
  // becomes the standard.
  const float typical =
      std::max(static_cast<float>(median_of(std::move(norms))), is_sound[own] ? reports[own].norm : 0);
  last.norm =
      last.norm > 0 ? std::clamp(typical, last.norm / 2, last.norm * static_cast<float>(max_ratio)) : typical;
}

void ReplicaCheck::drop_bad(const std::vector<bool>& is_sound, std::uint64_t step) {
  const Rank own = run_.world.rank();
  for (Rank rank = 0; rank < run_.world.size(); ++rank) {
    if (is_sound[static_cast<std::size_t>(rank)]) continue;
    needs_repair_ = run_.buffers.size() > 0;
    if (own != rank && own != 0) continue;
    collectives::log_of(run_.world)(
        base::Level::warning,
        "step {}: the replica of {} is not finite, or has moved more than {} times as far as the others; it "
        "was dropped from this exchange, and restarts from the common model",
        step, collectives::state_of(run_.world).detector().transport().describe(rank), max_ratio);
  }
  if (is_sound[static_cast<std::size_t>(own)]) return;
  ++run_.statistics.drops;
  ++recent_drops_;
  sound_exchanges_ = 0;
  has_bad_buffers_ = needs_repair_;
  for (History& fragment : fragments_) fragment.steps = 0;
  if (run_.optimizer.size() == 0) return;
  run_.optimizer.update(run_.optimizer.all(),
                        [](std::size_t, std::span<float> values) { std::ranges::fill(values, 0.0F); });
  run_.updates = 0;
}

void ReplicaCheck::repair_buffers() {
  if (!needs_repair_) return;
  const Rank source = collectives::lowest_rank_with(run_.world, !has_bad_buffers_) % run_.world.size();
  std::vector<TensorValues> received;
  broadcast_to_copies(run_.world, run_.buffers, differing_ranges(run_.world, run_.buffers), received, source);
  if (has_bad_buffers_) std::ranges::for_each(received, &TensorValues::write);
  needs_repair_ = has_bad_buffers_ = false;
}

// Integers must be equal on all ranks of an elastic run, so the counts of a rank are floats.
void ReplicaCheck::save(State& own) const {
  for (std::size_t i = 0; i < fragments_.size(); ++i)
    own.set_array(fmt::format("{}{}/history", fragments_prefix, i),
                  std::vector{fragments_[i].steps, fragments_[i].norm});
  own.set_array("drops", std::vector{recent_drops_, sound_exchanges_, has_bad_buffers_ ? 1.0F : 0.0F});
  own.set_integer("needs_repair", needs_repair_ ? 1 : 0);
}

void ReplicaCheck::restore(const State& state) {
  for (std::size_t i = 0; i < fragments_.size(); ++i) {
    const std::string name = fmt::format("{}{}/history", fragments_prefix, i);
    std::array<float, 2> history{};
    if (state.contains(name)) load_array<float>(state, name, history);
    fragments_[i] = {.steps = history[0], .norm = history[1]};
  }
  std::array<float, 3> drops{};
  if (state.contains("drops")) load_array<float>(state, "drops", drops);
  recent_drops_ = drops[0];
  sound_exchanges_ = drops[1];
  has_bad_buffers_ = drops[2] != 0;
  needs_repair_ = state.find_integer("needs_repair").value_or(0) != 0;
}

}  // namespace tutti::synchronizer
