#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "net/addresses.hpp"
#include "tutti/types.hpp"

/// What processes write to the store in a roll call, and how it is decided. Nothing here communicates or
/// reads a clock. The protocol is explained in membership.cpp.
namespace tutti::membership {

/// The answer of one process.
struct Entry {
  std::string name;  ///< random, and the same in all generations
  net::Contact contact = {};
  std::uint64_t step = 0;
  Seconds roll_call{0};  ///< the roll call timeout that it requests; the longest one applies
  /// How long it asks to wait for a rank that can be reached, and so may only be in a long step or an
  /// evaluation: what was left of the timeout of collectives when this process left its generation.
  Seconds grace{0};
  bool reaches_first = true;  ///< whether it has reached the host of the first entry
  /// Names of ranks of the last generation whose hosts it cannot reach. Empty after most failures, since
  /// only newcomers and ranks of a generation without a step probe them all.
  std::vector<std::string> cannot_reach = {};
  bool is_newcomer = false;  ///< in a Decision: whether it has yet to complete a step with the other ranks
  std::string identity = {};

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Entry decode(const std::string& encoded);
};

/// The result of a roll call, or the end of the run.
struct Decision {
  enum class Kind : std::uint8_t { generation, complete, stopped };

  Kind kind = Kind::stopped;  ///< by default, as before the first generation
  std::string identity = {};
  std::vector<Entry> ranks = {};  ///< without their identities
  std::vector<Entry> spares = {};

  std::optional<Rank> rank_of(const std::string& name) const;

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Decision decode(const std::string& encoded);
};

struct Rules {
  Rank min_ranks = 1;
  Rank max_ranks = 0;  ///< 0: no limit
  Rank expected_ranks = 1;
  Seconds max_wait{300};  ///< for the store, for `min_ranks`, and (by newcomers) for the old ranks
};

/// What one process knows of a roll call at one moment.
struct RollCall {
  Decision previous = {};
  std::vector<Entry> entries = {};   ///< in the order of the store
  std::set<std::string> ended = {};  ///< processes whose presence port has refused a probe
  /// Names of processes whose hosts have not answered the last probe of this process.
  std::set<std::string> unreachable = {};
  /// Names of ranks whose hosts had been silent for the host timeout when their generation failed.
  std::set<std::string> silent = {};
  bool reaches_all = false;  ///< whether this process has just reached the hosts of all entries
  Seconds waited{0};         ///< since this process has answered
  /// Since this process has seen the first answer of a rank of the last generation; empty if there is none.
  std::optional<Seconds> since_first_rank = {};

  /// The ranks and spares of the last generation that have neither answered nor ended.
  std::vector<Entry> missing() const;
  /// Whether it is time to decide.
  ///
  /// A rank that is silent and still unreachable has had its time. But it may be on the other side of a
  /// partition, and about to answer. So it is given up early only if one side has a majority already.
  bool is_over(const Rules& rules) const;
  /// Returns the generation of a roll call that is over, or nothing if there are too few processes for one.
  ///
  /// After a partition, those that reach the first entry are one side, and the others the second. The larger
  /// side wins, but only if it has a rank of the last generation, provided that any has answered.
  ///
  /// Two rules keep one faulty process from blocking progress, unless they would leave fewer than
  /// `min_ranks`. If the link between two processes is down, one of them is excluded. If a generation with
  /// newcomers fails before its first step and no other rank was lost, the next generation excludes all
  /// newcomers.
  std::optional<Decision> decide(const Rules& rules) const;
};

/// Describes, for the log, how a generation differs from the one before. `ended` has the names of processes
/// that are known to have ended. `error` has ended the old generation, if it is not empty; it is named if no
/// process has come or gone.
std::string describe_change(const Decision& before, const Decision& after, const std::set<std::string>& ended,
                            const std::string& error);

}  // namespace tutti::membership
