#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "synchronizer/run.hpp"

/// Decides whose model a new generation continues from, and which ranks receive what. Nothing here
/// communicates: all ranks compute the same plan from the same summaries, and transfer_state() carries it
/// out.
namespace tutti::synchronizer {

/// What a rank tells the other ranks about its state. A rank without a usable state has version and step 0.
struct StateSummary {
  std::uint64_t version = 0;  ///< Run::version, which grows with each exchange that the rank has merged
  /// The version before the rank's last exchange, if the rank has kept a record of that exchange.
  std::uint64_t version_before_record = Synchronizer::forever;
  std::uint64_t pending_version = Synchronizer::forever;  ///< PendingMerge::to_version
  std::uint64_t step = 0;
  std::uint64_t updates = 0;
  std::uint64_t ranks_differ = 0;
  std::uint64_t fingerprint = 0;    ///< equal on ranks that can continue together without a transfer
  double distance = 0;              ///< of the replica from the global model, if there is one
  std::uint64_t counters_hash = 0;  ///< of the integers in the method's state that all ranks must agree on
  std::uint64_t setting_hash =
      0;  ///< differs if ranks have resumed with other stored options, or without any
  std::uint64_t global_model_hash = 0;  ///< includes the outer momentum; 0 without a global model
  /// The hash of the global model that the rank has downloaded, or has computed from a record.
  std::uint64_t downloaded_hash = 0;
  std::uint64_t samples = 1;
  double pace = 0;                  ///< 0 unless the pace adapts to the measured speed
  std::uint64_t absence_count = 0;  ///< the number of Attendance::absences from earlier generations
  ExchangeCounts exchanges = {};
  std::uint64_t has_data = 0;
  std::uint64_t has_skipped_hashing = 0;  ///< if so, the two hashes of global models are placeholders
  std::uint32_t is_ending = 0;
  std::uint32_t may_use_gpu = 0;
};

struct TransferPlan {
  enum class Role : std::uint8_t {
    keeps_state,
    receives_state,
    merges_late,  ///< receives the state, but keeps its replica and optimizer; see transfer_state()
  };

  /// What the source sends to all receivers. Each payload includes the previous one.
  enum class Payload : std::uint8_t {
    nothing,       ///< there is no receiver
    small_state,   ///< counters and buffers, since all receivers already have the global model
    global_model,  ///< with the outer momentum
    replica,       ///< with the state of the inner optimizer
  };

  Rank source = 0;
  std::vector<Role> roles = {};  ///< by rank
  Payload payload = Payload::nothing;
  bool sends_counters = false;    ///< whether some rank keeps its state, but needs the source's counters
  std::uint64_t step = 0;         ///< the step at which the run continues
  double highest_pace = 0;        ///< among the ranks that have data and keep their state
  ExchangeCounts exchanges = {};  ///< of the run
  /// Among the ranks that have data and keep their replicas, the rank with the lowest step.
  Rank straggler = 0;
  std::uint64_t lag = 0;   ///< the steps that the straggler skips
  bool is_ending = false;  ///< whether any rank has set Arrival::is_ending
  bool all_may_use_gpu = false;
};

/// Whether the ranks must hash their large global models, which the first summaries skip, and gather the
/// summaries again. This is not needed in the usual case after a failure, where all ranks have merged the
/// same exchanges in the same generation.
bool needs_hashes(std::span<const StateSummary> all);

/// Returns the *source*, which is the rank whose state the others copy. The source has the newest version.
Rank choose_source(std::span<const StateSummary> all);

/// Whether a rank lacks only the source's last exchange, and can compute the global model from the record of
/// that exchange. The record is much smaller than the global model.
bool lacks_last_exchange(const StateSummary& rank, const StateSummary& source);

/// Decides which ranks receive the state of the source, and which parts of the state are sent. For a large
/// model, the receivers get no replica, and they get no global model either if all of them already have it.
/// `source_rank` is the result of choose_source().
TransferPlan plan_transfer(std::span<const StateSummary> all, Rank source_rank, bool is_large_model);

}  // namespace tutti::synchronizer
