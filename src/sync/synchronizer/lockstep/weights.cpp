#include "synchronizer/lockstep/weights.hpp"

#include <algorithm>
#include <set>

namespace tutti::synchronizer {
namespace {

bool has_step(const Attendance& replica, std::size_t step) {
  return std::ranges::none_of(
      replica.absences, [&](base::Range absence) { return absence.first <= step && step < absence.last; });
}

}  // namespace

void set_weight(DeltaReport& report, const Run& run, const OwnSteps& own_steps, std::uint64_t since) {
  report.factor = own_steps.weight(run) * report.pace * report.pace;
  if (!run.elastic || since >= run.step) return;
  const std::vector<Attendance>& all = run.elastic->attendance;
  const Attendance& own = all[static_cast<std::size_t>(run.world.rank())];
  const base::Range steps{since, run.step};
  std::set<std::size_t> ends{steps.last};  // the same replicas were present between two consecutive ends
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

Weights weights_of(std::span<const DeltaReport> reports, const std::vector<bool>& is_included,
                   const ReplicaMap& replicas) {
  std::vector<float> norms;
  float highest_pace = 0;
  float highest_pace_left_out = 0;
  float longest_presence = 0;
  float most_own_steps = 0;
  bool lacks_steps = false;
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    const DeltaReport& report = reports[rank];
    if (report.presence == 0) continue;
    if (!is_included[rank] || !report.has_data) {
      lacks_steps = true;
      if (report.has_data) highest_pace_left_out = std::max(highest_pace_left_out, report.pace);
      continue;
    }
    norms.push_back(report.norm);
    highest_pace = std::max(highest_pace, report.pace);
    longest_presence = std::max(longest_presence, report.presence);
    most_own_steps = std::max(most_own_steps, report.presence * report.pace);
  }
  if (norms.empty()) return {};
  // An excluded replica may be the only one that was present for some steps. The deltas of the other replicas
  // must not be scaled up to make up for those steps.
  const float full_presence = lacks_steps ? longest_presence : 1;
  std::ranges::sort(norms);
  const auto full_norm = static_cast<double>(norms[norms.size() / 2]);
  const auto longest_norm = static_cast<double>(norms.back());
  Weights weights{.ranks = static_cast<Rank>(norms.size())};
  for (std::size_t rank = 0; rank < reports.size(); ++rank) {
    const DeltaReport& report = reports[rank];
    if (!is_included[rank] || (!report.has_data && report.norm == 0)) continue;
    const double pace = std::min(1.0, static_cast<double>(report.pace) / static_cast<double>(highest_pace));
    const auto presence = static_cast<double>(std::min(1.0F, report.presence / full_presence));
    const auto norm = static_cast<double>(report.norm);
    double progress = presence;
    if (report.has_data) {
      weights.replicas += presence * pace / replicas.size_around(rank);
      const double length = presence > 0 && longest_norm > 0 ? norm / longest_norm : 0;
      const double implied =
          length * length * static_cast<double>(most_own_steps / full_presence / report.pace);
      progress = std::clamp(implied, presence, 1.0);
    } else if (norm < full_norm) {
      progress *= norm / full_norm;
    }
    weights.divisor += static_cast<double>(report.factor) * progress;
  }
  // With a codec, the sum also contains the owners' residuals from earlier exchanges. If the fastest replicas
  // are now excluded, dividing by the small factors of the slow replicas alone would amplify those residuals
  // by 1 / pace².
  const auto slowness = static_cast<double>(std::max(1.0F, highest_pace_left_out / highest_pace));
  weights.divisor *= slowness * slowness;
  return weights;
}

}  // namespace tutti::synchronizer
