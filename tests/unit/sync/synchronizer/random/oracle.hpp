#pragma once

#include <map>
#include <optional>

#include "unit/sync/synchronizer/random/trial.hpp"

/// The checks throw InvalidArgument.
namespace tutti::random_runs {

/// What a replica's program has seen of one generation. A fixed job has a single one.
struct Stint {
  std::vector<Data> ranks;
  std::optional<std::size_t> source = {};  ///< the replica whose state it has received at the start
  bool begins_at_global_model = false;     ///< of that source
  double pace = 1;
  std::map<std::uint64_t, std::uint64_t> steps =
      {};                       ///< those that it has taken, with the exchanges before each
  std::uint64_t last_step = 0;  ///< of the run, when the replica left
  std::uint64_t exchanges = 0;  ///< likewise

  /// Call it with each result of next(), and with none when the replica leaves.
  void record(const std::optional<Synchronizer::Request>& request, std::uint64_t step,
              const SyncStatistics& now);
};

using Generation = std::map<std::size_t, Stint>;  ///< by replica
using History = std::map<std::uint64_t, Generation>;

/// Before the gradient of a step, all exchanges whose delay has passed must have been made.
void check_exchanges(const Trial& trial, std::uint64_t step, const SyncStatistics& now);
/// After finish(), all that were due must have been made, and no healthy replica dropped.
void check_statistics(const Trial& trial, const SyncStatistics& last);
/// The model must be near the optimum, or with a constant gradient have moved by the sum of the rates.
/// `has_all_steps` is false if some steps have rightly counted less, as when a rank has run out of data. At
/// most `lost_steps` steps may be missing altogether, because only members that were lost have taken them.
void check_progress(const Trial& trial, const Vector& model, bool has_all_steps, const History& history = {},
                    std::uint64_t lost_steps = 0);
/// Does the same, and compares bsp and local with a plain implementation that replays the steps.
void check_against_replay(const Trial& trial, const Vector& model, const History& history,
                          std::uint64_t lost_steps = 0);

}  // namespace tutti::random_runs
