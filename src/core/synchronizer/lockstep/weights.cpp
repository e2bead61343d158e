#include "synchronizer/lockstep/weights.hpp"

#include <algorithm>
#include <cmath>
#include <set>

namespace tutti::synchronizer {
namespace {

constexpr double max_gain = 4.0 / 3;
constexpr double lowest_full_pace = 0.2;  ///< below it, the factor falls with the pace

bool has_step(const Attendance& replica, std::size_t step) {
  return std::ranges::none_of(
      replica.absences, [&](base::Range absence) { return absence.first <= step && step < absence.last; });
}

}  // namespace

void set_weight(Report& report, const Run& run, const OwnSteps& own_steps, std::uint64_t since) {
  report.factor =
      own_steps.weight(run) * static_cast<float>(std::min(1.0, run.statistics.pace / lowest_full_pace));
  if (!run.elastic || since >= run.step) return;
  const std::vector<Attendance>& all = run.elastic->attendance;
  const Attendance& own = all[static_cast<std::size_t>(run.world.rank())];
  const base::Range steps{since, run.step};
  std::set<std::size_t> ends{steps.last};  // of the stretches in which the same replicas were present
  double all_samples = 0;
  for (const Attendance& replica : all) {
    all_samples += static_cast<double>(replica.samples);
    for (const base::Range& absence : replica.absences) {
      for (const std::size_t end : {absence.first, absence.last})
        ends.insert(std::clamp(end, steps.first, steps.last));
    }
  }
  double steps_of_any = 0;
  double present = 0;
  double weighted_steps = 0;
  for (std::size_t first = steps.first; const std::size_t end : ends) {
    double samples = 0;
    for (const Attendance& replica : all) {
      if (has_step(replica, first)) samples += static_cast<double>(replica.samples);
    }
    const auto length = static_cast<double>(end - first);
    if (samples > 0) steps_of_any += length;
    if (has_step(own, first)) {
      present += length;
      weighted_steps += length * all_samples / samples;
    }
    first = end;
  }
  if (present > 0) report.factor *= static_cast<float>(weighted_steps / present);
  if (steps_of_any > 0) report.presence = static_cast<float>(present / steps_of_any);
}

Weights weights_of(std::span<const Report> reports, const std::vector<bool>& counts,
                   const ReplicaMap& replicas) {
  std::vector<float> norms;
  float highest_pace = 0;
  float longest_presence = 0;
  float most_own_steps = 0;
  bool lacks_steps = false;
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    const Report& report = reports[rank];
    if (report.presence == 0) continue;
    if (!counts[rank] || !report.has_data) {
      lacks_steps = true;
      continue;
    }
    norms.push_back(report.norm);
    highest_pace = std::max(highest_pace, report.pace);
    longest_presence = std::max(longest_presence, report.presence);
    most_own_steps = std::max(most_own_steps, report.presence * report.pace);
  }
  if (norms.empty()) return {};
  // A replica that is left out may be the only one with some steps. The others must not be stretched to
  // replace those.
  const float full_presence = lacks_steps ? longest_presence : 1;
  std::ranges::sort(norms);
  const auto full_norm = static_cast<double>(norms[norms.size() / 2]);
  const auto longest_norm = static_cast<double>(norms.back());
  const auto most_steps = static_cast<double>(most_own_steps / highest_pace / full_presence);
  double at_full_pace = 0;
  Weights weights{.ranks = static_cast<Rank>(norms.size())};
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    const Report& report = reports[rank];
    if (!counts[rank] || (!report.has_data && report.norm == 0)) continue;
    const double pace = std::min(1.0, static_cast<double>(report.pace) / static_cast<double>(highest_pace));
    const auto presence = static_cast<double>(std::min(1.0F, report.presence / full_presence));
    const auto norm = static_cast<double>(report.norm);
    double progress = presence * std::sqrt(pace);
    if (report.has_data) {
      weights.replicas += presence * pace / replicas.size_around(rank);
      at_full_pace += static_cast<double>(report.factor) * presence;
      const double length = presence > 0 && longest_norm > 0 ? norm / longest_norm : 0;
      progress = std::clamp(most_steps * length * length / std::sqrt(pace), progress, 1.0);
    } else if (norm < full_norm) {
      progress *= norm / full_norm;
    }
    weights.divisor += static_cast<double>(report.factor) * progress;
  }
  weights.divisor = std::max(weights.divisor, at_full_pace / max_gain);
  return weights;
}

}  // namespace tutti::synchronizer
