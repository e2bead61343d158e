// Tests whose model survives a change of members. The tests make up the summaries, so they need no ranks.
#include "synchronizer/elastic/transfer_plan.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <string>

#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::synchronizer;

namespace {

using TransferRole = TransferPlan::Role;
using TransferPayload = TransferPlan::Payload;
using Summaries = std::vector<StateSummary>;

/// The hash of a global model. Two forks of a run can have different models with the same version.
std::uint64_t hash_of_version(std::uint64_t version, std::uint64_t fork = 0) {
  return 100 + 10 * version + fork;
}

/// A member of a run of local SGD with a healthy replica.
StateSummary trained_member(std::uint64_t version, std::uint64_t step, std::uint64_t fork = 0) {
  return {.version = version,
          .step = step,
          .fingerprint = hash_of_version(version, fork),
          .distance = 1,
          .counters_hash = version,
          .global_model_hash = hash_of_version(version, fork),
          .has_data = 1};
}

/// The states that a rank can bring to a generation. Version 4 is the exchange after step 4, and so on.
Summaries possible_summaries(bool has_global_model) {
  Summaries all(1);
  for (const std::uint64_t version : {4U, 8U}) {
    if (has_global_model) all.push_back({.downloaded_hash = hash_of_version(version)});
    for (const std::uint64_t step : {version, version + 6}) {
      for (const std::uint64_t fork : {0U, 1U}) {
        StateSummary member = trained_member(version, step, fork);
        if (!has_global_model) member.distance = 0;
        if (!has_global_model) member.global_model_hash = 0;
        all.push_back(member);
      }
      if (!has_global_model) continue;
      for (const double distance : {100.0, std::nan("")})
        all.emplace_back(trained_member(version, step)).distance = distance;
      all.emplace_back(trained_member(version, step)).pending_version = version + 4;
      all.emplace_back(trained_member(version, step)).downloaded_hash = hash_of_version(8);
      all.emplace_back(trained_member(version, step)).fingerprint = version;  // another plan of auto
      all.emplace_back(trained_member(version, step)).counters_hash = 0;
    }
  }
  return all;
}

TransferPlan plan_for(const Summaries& all, bool is_large_model) {
  return plan_transfer(all, choose_source(all), is_large_model);
}

/// Carries out the plan on hashes, and returns the first promise that the result breaks.
std::string_view broken_promise(const Summaries& all, bool is_large_model) {
  const TransferPlan plan = plan_for(all, is_large_model);
  const StateSummary& source = all.at(static_cast<std::size_t>(plan.source));
  if (plan.roles.at(static_cast<std::size_t>(plan.source)) != TransferRole::keeps_state)
    return "the source keeps its state";
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    const StateSummary& own = all[rank];
    const TransferRole role = plan.roles.at(rank);
    if (own.version > source.version) return "the newest model survives";
    if (own.step > plan.step) return "no step goes back";
    if (own.version == source.version && own.distance == 1 && source.distance != 1)
      return "a diverged replica is not preferred to a healthy one";
    if (role == TransferRole::keeps_state) {
      if (own.fingerprint != source.fingerprint) return "only a rank with the newest model keeps its state";
      if (own.counters_hash != source.counters_hash && !plan.sends_counters)
        return "all ranks get the counters of the source";
      continue;
    }
    if (own.step > 0 && own.fingerprint == source.fingerprint) return "an up-to-date rank keeps its replica";
    const bool has_model =
        source.global_model_hash != 0 && (own.global_model_hash == source.global_model_hash ||
                                          own.downloaded_hash == source.global_model_hash);
    const TransferPayload needed = source.global_model_hash == 0 ? TransferPayload::replica
                                   : has_model                   ? TransferPayload::small_state
                                                                 : TransferPayload::global_model;
    if (plan.payload < needed) return "each receiver gets the newest model";
    if (role == TransferRole::merges_late && own.pending_version != source.version)
      return "a rank merges late only the exchange that the source has merged";
  }
  return "";
}

std::string describe_summaries(const Summaries& all) {
  std::string text;
  for (const StateSummary& each : all)
    text += fmt::format("version {}, step {}, model {}, download {}, distance {}\n", each.version, each.step,
                        each.global_model_hash, each.downloaded_hash, each.distance);
  return text;
}

}  // namespace

TEST_CASE("the newest model survives, whatever states up to three ranks bring to a generation") {
  const bool has_global_model = GENERATE(false, true);
  const bool is_large_model = GENERATE(false, true);
  CAPTURE(has_global_model, is_large_model);
  const Summaries possible = possible_summaries(has_global_model);
  const auto check = [&](const Summaries& all) {
    const std::string_view promise = broken_promise(all, is_large_model);
    if (!promise.empty()) FAIL("not true: " << promise << "\n" << describe_summaries(all));
  };
  for (const StateSummary& first : possible) {
    check({first});
    for (const StateSummary& second : possible) {
      check({first, second});
      for (const StateSummary& third : possible) check({first, second, third});
    }
  }
  SUCCEED();
}

TEST_CASE("a transfer sends no more than the receivers lack") {
  const StateSummary member = trained_member(8, 9);
  const auto payload_for = [&](const StateSummary& other, bool is_large_model) {
    return plan_for(Summaries{member, other}, is_large_model).payload;
  };
  CHECK(payload_for(trained_member(8, 10), true) == TransferPayload::nothing);
  CHECK(payload_for({.downloaded_hash = hash_of_version(8)}, true) == TransferPayload::small_state);
  CHECK(payload_for({.downloaded_hash = hash_of_version(4)}, true) == TransferPayload::global_model);
  CHECK(payload_for({}, false) == TransferPayload::replica);
  CHECK_FALSE(plan_for(Summaries{member, member, {}}, true).sends_counters);
}

TEST_CASE("large models are hashed only if the ranks differ, and a record is sent only if it helps") {
  StateSummary member = trained_member(8, 9);
  CHECK_FALSE(needs_hashes(Summaries{member, {}}));
  member.has_skipped_hashing = 1;
  CHECK_FALSE(needs_hashes(Summaries{member, member}));
  CHECK(needs_hashes(Summaries{member, {}}));
  CHECK(needs_hashes(Summaries{member, trained_member(4, 9)}));

  CHECK_FALSE(lacks_last_exchange(trained_member(4, 8), member));
  member.version_before_record = 4;
  CHECK(lacks_last_exchange(trained_member(4, 8), member));
  CHECK_FALSE(lacks_last_exchange(trained_member(0, 3), member));
  CHECK_FALSE(lacks_last_exchange({.version = 4}, member));
}

TEST_CASE("a rank that is ahead of the source keeps its steps, and the source becomes the straggler") {
  StateSummary ahead = trained_member(4, 11);
  ahead.pending_version = 8;
  const TransferPlan plan = plan_for(Summaries{ahead, trained_member(8, 9), {.has_data = 1}}, true);
  CHECK(plan.roles ==
        std::vector{TransferRole::merges_late, TransferRole::keeps_state, TransferRole::receives_state});
  CHECK(plan.step == 11);
  CHECK(plan.straggler == 1);
  CHECK(plan.lag == 2);
}
