#include "synchronizer/elastic/transfer_plan.hpp"

#include <algorithm>
#include <cmath>
#include <tuple>
#include <utility>

namespace tutti::synchronizer {
namespace {

/// Returns the exchange counts of the rank that has seen the most exchanges. That need not be the source,
/// which may have restored its state from a checkpoint.
ExchangeCounts exchanges_of(std::span<const StateSummary> all) {
  const auto progress = [](const StateSummary& each) { return each.exchanges.made + each.exchanges.spoiled; };
  const StateSummary newest = std::ranges::max(
      all, {}, [&](const StateSummary& each) { return std::pair(progress(each), each.exchanges.due); });
  ExchangeCounts counts = newest.exchanges;
  for (const StateSummary& each : all) {
    if (progress(each) == progress(newest))
      counts.interrupted = std::max(counts.interrupted, each.exchanges.interrupted);
  }
  return counts;
}

TransferPlan::Role role_of(const StateSummary& rank, const StateSummary& source) {
  if (&rank == &source || (rank.step > 0 && rank.fingerprint == source.fingerprint))
    return TransferPlan::Role::keeps_state;
  const bool merges_late =
      rank.pending_version == source.version && source.global_model_hash != 0 && rank.step > source.step;
  return merges_late ? TransferPlan::Role::merges_late : TransferPlan::Role::receives_state;
}

TransferPlan::Payload payload_for(const StateSummary& receiver, const StateSummary& source,
                                  bool is_large_model) {
  if (source.global_model_hash == 0 || !is_large_model) return TransferPlan::Payload::replica;
  const bool has_global_model = receiver.downloaded_hash == source.global_model_hash ||
                                receiver.global_model_hash == source.global_model_hash;
  return has_global_model ? TransferPlan::Payload::small_state : TransferPlan::Payload::global_model;
}

}  // namespace

bool needs_hashes(std::span<const StateSummary> all) {
  const auto is_like_first = [&](const StateSummary& each) {
    return each.step > 0 && each.fingerprint == all.front().fingerprint;
  };
  return std::ranges::any_of(all, &StateSummary::has_skipped_hashing) &&
         !std::ranges::all_of(all, is_like_first);
}

// Among the ranks with the newest version, replicas near the global model are preferred. If a diverged
// replica were copied, the ranks would agree with each other, and no rank would be detected as an outlier.
Rank choose_source(std::span<const StateSummary> all) {
  const auto is_near = [&](const StateSummary& own) {
    constexpr double max_distance_ratio = 8;
    return std::isfinite(own.distance) && std::ranges::none_of(all, [&](const StateSummary& other) {
             return other.version == own.version && other.distance > 0 &&
                    own.distance > max_distance_ratio * other.distance;
           });
  };
  const auto source = std::ranges::max_element(all, {}, [&](const StateSummary& each) {
    return std::tuple(each.version, each.step > 0, is_near(each), each.step);
  });
  return static_cast<Rank>(source - all.begin());
}

bool lacks_last_exchange(const StateSummary& rank, const StateSummary& source) {
  return rank.global_model_hash != 0 && rank.version == source.version_before_record;
}

TransferPlan plan_transfer(std::span<const StateSummary> all, Rank source_rank, bool is_large_model) {
  TransferPlan plan{.source = source_rank,
                    .step = std::ranges::max(all, {}, &StateSummary::step).step,
                    .exchanges = exchanges_of(all),
                    .is_ending = std::ranges::any_of(all, &StateSummary::is_ending),
                    .all_may_use_gpu = std::ranges::all_of(all, &StateSummary::may_use_gpu)};
  const StateSummary& source = all[static_cast<std::size_t>(source_rank)];
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    const StateSummary& each = all[rank];
    const TransferPlan::Role role = plan.roles.emplace_back(role_of(each, source));
    if (role == TransferPlan::Role::keeps_state) {
      // The counters determine which collectives a rank calls, so all ranks need the counters of the source.
      if (each.counters_hash != source.counters_hash) plan.sends_counters = true;
      if (each.has_data != 0) plan.highest_pace = std::max(plan.highest_pace, each.pace);
    } else {
      plan.payload = std::max(plan.payload, payload_for(each, source, is_large_model));
    }
    const bool keeps_replica = role != TransferPlan::Role::receives_state;
    if (keeps_replica && each.has_data != 0 && plan.step - each.step > plan.lag) {
      plan.straggler = static_cast<Rank>(rank);
      plan.lag = plan.step - each.step;
    }
  }
  return plan;
}

}  // namespace tutti::synchronizer
