#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/options.hpp"
#include "membership/activity.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/ledger.hpp"
#include "membership/roll_call.hpp"
#include "tutti/membership.hpp"

/// Inspects an elastic run from outside, for `tutti status`. This code writes nothing to the store, and talks
/// only to the control ports of the members, so it does not disturb training.
namespace tutti::membership {

/// One member, or a process that waits to become one.
struct MemberStatus {
  Entry entry = {};
  std::optional<Rank> rank = {};  ///< in the newest generation
  Liveness liveness = Liveness::unknown;
  std::optional<std::string> departure = {};  ///< the reason, if the process has left the run
  std::optional<Activity> activity = {};      ///< set if the process has answered
  std::string problem = {};                   ///< why a connection has failed
  bool has_other_handshake = false;           ///< see Finding

  std::string state = {};  ///< one word, from diagnose(); docs/reference/elastic.md lists them
};

struct RunStatus {
  enum class State : std::uint8_t {
    training,
    degraded,  ///< a member needs attention, or there are too few
    complete,
    stopped,  ///< no process is left, and the run can be resumed
  };

  std::uint64_t generation = 0;
  Decision decision = {};
  std::vector<MemberStatus> members = {};

  // diagnose() sets these.
  State state = State::stopped;
  std::uint64_t step = 0;  ///< the highest known step of any member
  std::vector<std::string> findings = {};
};

/// Lists the processes of a position, and asks all of them at once. A process has `patience` to answer.
std::vector<MemberStatus> ask_processes(Ledger& ledger, const Position& position,
                                        const net::Credentials& credentials, Seconds patience);

/// Reads the store, asks all processes at once, and calls diagnose(). A process has `patience` to answer.
/// Returns nothing if no run has ever used the store. Throws InvalidArgument if the run has another secret,
/// or live processes with another protocol, and SystemError if the store is unreachable.
std::optional<RunStatus> read_status(std::shared_ptr<Store> store, const base::NetworkOptions& network,
                                     Seconds patience);

/// Derives the states and the findings from what was observed. It neither communicates nor reads a clock.
void diagnose(RunStatus& run);

}  // namespace tutti::membership
