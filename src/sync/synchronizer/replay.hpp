#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/json.hpp"
#include "synchronizer/rounds/quorum_rounds.hpp"

namespace tutti::synchronizer {

/// The first line of a run in a journal. A replay must start from the same step with the same options.
struct JournalHeader {
  std::size_t step = 0;  ///< number of steps before the run, if it continues a checkpoint
  /// The options that influence results, as pairs of name and value.
  std::vector<std::pair<std::string, std::string>> options = {};
  std::string order = {};  ///< see describe_order()
};

/// Describes what the sums of a run depend on besides its rank count: in levels, that is the placement of the
/// ranks. Empty if they have the bits of canonical order.
std::string describe_order(Communicator& world, std::optional<Order> requested, bool may_compress);

/// Describes a run that starts after `step` steps. A program may add options of its own.
JournalHeader journal_header(std::size_t step, const std::string& method, const std::string& codec);

/// The decisions of an earlier run that depended on time: which ranks contributed to each round and with
/// what, their paces, and the plans of `auto`. With them, such a run can be repeated to the bit.
class Replay {
 public:
  /// Reads a journal. It may contain several runs, each continuing the previous one. The
  /// run that began at the same step as `header` is used. An incomplete last line is ignored, since a run
  /// that was killed may leave one.
  ///
  /// Throws InvalidArgument that names the line if the journal is damaged. Also throws it if the run had
  /// another number of ranks or other options. Only a lockstep method has no rounds.
  Replay(std::string_view journal, Rank ranks, const JournalHeader& header = {}, bool is_lockstep = false);

  /// For each rank, 1 if it contributed to the round and 0 if not. Empty if the journal does not contain the
  /// round.
  std::vector<std::uint8_t> participants(std::uint64_t round) const;

  /// The last round before the run ended or was stopped.
  std::uint64_t last_round() const { return rounds_.rbegin()->first; }

  /// Number of contributions from round `from` to the last one. Returns 0 if the last round had none, since
  /// the run then ends without a limit.
  std::uint64_t count_contributions(std::uint64_t from) const;

  /// A contribution that a rank computed from one version of the parameters.
  struct Contribution {
    std::uint64_t round = 0;  ///< round that used it
    std::uint64_t batch = 0;  ///< number of the batch
    bool in_time = true;      ///< if false, the round ended without it
  };

  /// Returns what a rank contributed that was computed from the parameters of `version`. Empty if nothing of
  /// it was used.
  std::optional<Contribution> contribution(Rank rank, std::uint64_t version) const;

  /// Returns how many rounds a rank merged after a step, for background methods. `interval` counts the
  /// intervals of the run between common actions of all ranks, such as tests.
  std::size_t merged_rounds(Rank rank, std::size_t interval, std::uint64_t step) const;
  /// Returns how many steps a rank had taken at the end of an interval of the run, for background methods.
  std::uint64_t last_step_of(Rank rank, std::size_t interval) const;

  /// Returns the first step after `step` at which ranks of `tutti train` compared their clocks
  /// for a checkpoint. Rounds may end there.
  std::optional<std::size_t> timer_step_after(std::size_t step) const;

  /// Returns the pace that a rank took on when it merged the exchange that began after `step`. Empty if it
  /// kept its pace.
  std::optional<double> pace(std::uint64_t step, Rank rank) const;
  /// Returns the plan that began after `step`, if there is one.
  std::optional<std::string> plan(std::uint64_t step) const;

 private:
  void begin(Rank ranks);
  void add_round(const base::Json& json);
  void add_paces(const base::Json& json);

  std::map<std::uint64_t, std::vector<std::uint8_t>>
      rounds_;  ///< the participants of each round; see participants()
  std::vector<std::map<std::uint64_t, Contribution>> contributions_;  ///< for each rank, by version
  /// Number of merged rounds of each rank, by interval and step.
  std::vector<std::map<std::pair<std::size_t, std::uint64_t>, std::size_t>> merged_;
  std::vector<std::vector<std::uint64_t>> last_steps_;  ///< for each rank, by interval
  std::set<std::size_t> timer_steps_;
  std::map<std::uint64_t, std::vector<double>> paces_;  ///< by step; see pace_journal_line()
  std::map<std::uint64_t, std::string> plans_;          ///< by step
};

/// The functions below format lines of a journal.
std::string journal_line(const JournalHeader& header);
std::string journal_line(const Round& round);
std::string timer_journal_line(std::size_t step);
/// `paces` has the new pace of each rank, or 0 if it has not changed.
std::string pace_journal_line(std::uint64_t step, const std::vector<double>& paces);
std::string plan_journal_line(std::uint64_t step, const std::string& plan);
/// Formats the line of a background method. `steps` contains, for each round that this rank merged, the step
/// after which it did so. `last` is its last step.
std::string journal_line(Rank rank, const std::vector<std::uint64_t>& steps, std::uint64_t last);

}  // namespace tutti::synchronizer
