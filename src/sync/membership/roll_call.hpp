#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "net/addresses.hpp"
#include "tutti/types.hpp"

/// What processes write to the store in a roll call, and how it is decided. Nothing here communicates or
/// reads a clock. The protocol is explained in member.cpp.
namespace tutti::membership {

/// The numbers of a Port.
struct PortNumbers {
  std::uint16_t outside = 0;
  std::uint16_t loopback = 0;
};

/// The answer of one process.
struct Entry {
  std::string name;           ///< a random token for its presence port; the same in all generations
  net::Contact contact = {};  ///< without a port
  PortNumbers presence = {};
  PortNumbers group = {};  ///< for the generation that this roll call forms
  bool is_open = true;     ///< whether other hosts could connect when it was written
  std::uint64_t step = 0;
  std::uint64_t run_id = 0;  ///< of the run that its state belongs to; 0 if unknown
  Seconds roll_call{0};      ///< the roll call timeout that it requests; the longest one applies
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
  std::string token = {};    ///< random; it identifies the decision, and admits ranks to its group
  std::uint64_t run_id = 0;  ///< random; it stays the same for as long as the model is handed on
  /// A *lineage* is a sequence of generations of which each has a rank of the one before. Its ID is the time
  /// at which it began, in nanoseconds since 1970, so no value that was signed earlier can contain it.
  std::uint64_t lineage = 0;
  /// Hashes of the tokens of the latest decisions that have led to this one, oldest first.
  std::vector<std::uint64_t> ancestors = {};
  std::vector<Entry> ranks = {};  ///< without their identities
  std::vector<Entry> spares = {};
  std::uint64_t last_step = 0;  ///< of a run that has ended; 0 if unknown

  std::optional<Rank> rank_of(const std::string& name) const;

  std::vector<std::uint64_t> ancestors_of_next() const;
  /// Whether this decision descends from another one. A decision that is replayed from an earlier run does
  /// not, nor does one of processes from which a writer has hidden `earlier`.
  bool may_follow(const Decision& earlier) const;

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
  std::set<std::string> ended = {};  ///< processes whose presence port is gone
  /// Names of processes that have not answered the last probe of this process.
  std::set<std::string> unreachable = {};
  /// Names of ranks whose hosts had been silent for the host timeout when their generation failed.
  std::set<std::string> silent = {};
  bool reaches_all = false;  ///< whether this process has just reached the hosts of all entries
  Seconds waited{0};         ///< since this process has answered
  /// Since this process has seen the first answer of a rank of the last generation; empty if there is none.
  std::optional<Seconds> since_first_rank = {};
  /// By name, the value of `waited` when a missing process last proved to be alive.
  std::map<std::string, Seconds> last_sign_of_life = {};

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
  ///
  /// A live run keeps its ID. Otherwise the run takes that of its newest state. Processes with the state of
  /// another run are excluded, and a state of unknown origin counts only if no better one is there. The
  /// caller fills in Decision::token, and Decision::run_id and Decision::lineage if they are 0.
  std::optional<Decision> decide(const Rules& rules) const;
};

/// Describes, for the log, how a generation differs from the one before. `ended` has the names of processes
/// that are known to have ended. `error` has ended the old generation, if it is not empty; it is named if no
/// process has come or gone.
std::string describe_change(const Decision& before, const Decision& after, const std::set<std::string>& ended,
                            const std::string& error);

}  // namespace tutti::membership
