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

/// The values that processes write to the store in a roll call, and the rules that decide it. Nothing here
/// communicates or reads a clock. member.cpp explains the protocol.
namespace tutti::membership {

/// The port numbers of the two sockets of a port; see ControlEndpoint.
struct PortNumbers {
  std::uint16_t outside = 0;
  std::uint16_t loopback = 0;
};

/// The answer of one process to a roll call. A join request has the same format.
struct Entry {
  std::string name;           ///< a random token that identifies the process in all generations
  net::Contact contact = {};  ///< without a port
  PortNumbers control = {};
  PortNumbers group = {};  ///< for the generation that this roll call forms
  bool is_open = true;     ///< whether other nodes could connect when the entry was written
  std::uint64_t step = 0;
  std::uint64_t run_id = 0;  ///< the run to which the process's state belongs; 0 if unknown
  Seconds roll_call{0};      ///< the requested timeout of the roll call; the longest one applies
  /// How long the roll call should wait for a rank that is reachable, and so may just be in a long step or an
  /// evaluation. This is the part of the collective timeout that was left when the process left its
  /// generation.
  Seconds grace{0};
  bool reaches_first = true;  ///< whether the process can reach the node of the first entry
  /// The names of the ranks of the last generation whose nodes the process cannot reach. Only the ranks of a
  /// generation that completed no step fill in this list.
  std::vector<std::string> cannot_reach = {};
  bool is_newcomer = false;  ///< in a Decision: the process has not yet completed a step with the other ranks
  std::string identity = {};

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Entry decode(const std::string& encoded);
};

/// The result of a roll call, or the end of the run.
struct Decision {
  enum class Kind : std::uint8_t { generation, complete, stopped };

  Kind kind = Kind::stopped;  ///< the default describes an empty store
  std::string identity = {};
  std::string token = {};    ///< random; identifies the decision, and authenticates its ranks
  std::uint64_t run_id = 0;  ///< random; stays the same for as long as the same model is trained
  /// A *lineage* is a sequence of generations in which each shares a rank with the previous one. Its ID is
  /// its start time in nanoseconds since 1970, so a value that was signed earlier cannot contain the ID.
  std::uint64_t lineage = 0;
  /// Hashes of the tokens of the latest decisions that have led to this one, oldest first.
  std::vector<std::uint64_t> ancestors = {};
  std::vector<Entry> ranks = {};  ///< without their identities
  std::vector<Entry> spares = {};
  std::uint64_t last_step = 0;  ///< the last step of a run that has ended; 0 if unknown

  std::optional<Rank> rank_of(const std::string& name) const;

  std::vector<std::uint64_t> ancestors_of_next() const;
  /// Whether this decision descends from `earlier`. That is false for a decision that is replayed from an
  /// earlier run, and for a decision by processes from which an attacker has hidden `earlier`.
  bool may_follow(const Decision& earlier) const;

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Decision decode(const std::string& encoded);
};

struct Rules {
  Rank min_ranks = 1;
  Rank max_ranks = 0;  ///< 0: no limit
  Rank expected_ranks = 1;
  /// The longest wait for the store, for `min_ranks`, and by a newcomer for silent ranks.
  Seconds max_wait{300};
};

/// What one process knows of a roll call at one moment.
struct RollCall {
  Decision previous = {};
  std::vector<Entry> entries = {};   ///< in the order of the store
  std::set<std::string> ended = {};  ///< names of processes that are known to be gone
  /// Names of processes that have not answered the last probe of this process.
  std::set<std::string> unreachable = {};
  /// Names of ranks whose nodes had been silent for the host timeout when their generation failed.
  std::set<std::string> silent = {};
  bool reaches_all = false;  ///< whether this process can reach the nodes of all entries
  Seconds waited{0};         ///< the time since this process answered
  /// The time since this process first saw an answer from a rank of the last generation; empty until then.
  std::optional<Seconds> since_first_rank = {};
  /// By name, the value of `waited` when a missing process last proved to be alive.
  std::map<std::string, Seconds> last_sign_of_life = {};

  /// The ranks and spares of the last generation that have neither answered nor ended.
  std::vector<Entry> missing() const;
  /// Whether the roll call has waited long enough to decide.
  ///
  /// A rank that was silent for the host timeout and is still unreachable is probably dead. But it may also
  /// be on the other side of a network partition, and about to answer. So the roll call ends early without
  /// such a rank only if one side already has a majority.
  bool is_over(const Rules& rules) const;
  /// Chooses the next generation once is_over() is true. Returns nothing if fewer than `min_ranks` processes
  /// are eligible.
  ///
  /// After a network partition, the processes that can reach the author of the first entry form one side, and
  /// all others form the second side. A side with a rank of the last generation beats a side without one.
  /// Otherwise the larger side wins.
  ///
  /// Two rules keep one faulty process from blocking progress, unless they would leave fewer than
  /// `min_ranks`. If the link between two processes is down, one of them is excluded. If a generation with
  /// newcomers fails before its first step and no other rank was lost, the next generation excludes all
  /// newcomers.
  ///
  /// If a rank of the last generation has answered, the run keeps its ID. Otherwise the run takes the ID of
  /// the newest checkpoint, preferring checkpoints of the store's last run. Processes with the state of
  /// another run are excluded. A state without a run ID counts only if no rank has answered and no state has
  /// an ID. The caller fills in Decision::token, and also Decision::run_id and Decision::lineage if they are
  /// 0.
  std::optional<Decision> decide(const Rules& rules) const;
};

/// Describes, for the log, how a generation differs from the previous one. `ended` has the names of the
/// processes that are known to have ended. `error` is the error that ended the old generation, or empty. The
/// description mentions the error only if no process has joined or left.
std::string describe_change(const Decision& before, const Decision& after, const std::set<std::string>& ended,
                            const std::string& error);

}  // namespace tutti::membership
