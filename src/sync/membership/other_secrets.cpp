#include "membership/other_secrets.hpp"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/error.hpp"
#include "base/wait.hpp"
#include "membership/admission.hpp"
#include "membership/status.hpp"
#include "net/secret.hpp"

namespace tutti::membership {
namespace {

constexpr base::BackoffLimits other_run_backoff{.first_sleep = Seconds(0.01), .longest_sleep = Seconds(0.2)};

/// What the probes of a run with another secret have found.
struct Occupation {
  Position position;
  std::optional<MemberStatus> live = {};    ///< a process that is alive; a rank if one is
  std::optional<MemberStatus> silent = {};  ///< a rank that may be dead, or out of reach
  std::optional<MemberStatus> last = {};    ///< any process, also one that is gone
};

Occupation probe_run(Ledger& other, const net::Credentials& credentials, Seconds patience) {
  Occupation found{other.read_newest().value_or(Position{})};
  for (const MemberStatus& each : ask_processes(other, found.position, credentials, patience)) {
    const bool is_gone = each.departure || each.liveness == Liveness::ended ||
                         (each.liveness == Liveness::refused && each.entry.is_open);
    const bool is_alive = each.has_other_handshake || each.liveness == Liveness::mute;
    found.last = each;
    if (is_alive && !found.live) found.live = each;
    if (!is_alive && !is_gone && each.rank) found.silent = each;
  }
  return found;
}

std::uint64_t lineage_in(Ledger& ledger) {
  return ledger.read_newest().value_or(Position{}).decision.lineage;
}

/// Whether a rank of a run without a secret replies to a join request. Its ports may be closed to other
/// nodes.
bool replies_through_store(Ledger& other, ControlEndpoint& endpoint, const Position& position,
                           Seconds host_timeout) {
  Admission admission(other, endpoint, position, {.rules = {}, .host_timeout = host_timeout});
  const base::SteadyClock clock;
  const Seconds deadline = clock.now() + host_timeout / 4;
  for (base::Backoff backoff(other_run_backoff); clock.now() < deadline; backoff.wait_once()) {
    if (admission.poll().next || admission.is_run_alive()) return true;
  }
  return false;
}

/// `worker` is a process of the other run, if one is known.
[[noreturn]] void refuse_other_run(const Ledger& own, const Ledger& other,
                                   const net::Credentials& credentials,
                                   const std::optional<MemberStatus>& worker) {
  if (credentials.default_secret.empty())
    base::fail<InvalidArgument>(
        "this process has {}, but the run has {}; use the same secret and version of tutti everywhere, or "
        "give each run its own store",
        own.describe_secret(), other.describe_secret());
  if (!other.is_signed())
    throw InvalidArgument(
        "this process has the default secret, but the run has live workers without a secret; end them, give "
        "each run its own store, or to join them with the same version of tutti, set TUTTI_SECRET_FILE=off");
  const std::string location = worker ? worker->entry.contact.location : "";
  base::fail<InvalidArgument>(
      "the run in this store has a different secret. If it is somebody else's run, or its nodes are gone, "
      "use another store, with which your checkpoints still work. If it has a TUTTI_SECRET_FILE, set that "
      "here too. Otherwise copy its secret to "
      "this node: {}",
      net::command_to_copy_secret(location.substr(0, location.rfind(", pid ")), credentials.default_secret));
}

}  // namespace

std::optional<Position> require_no_other_run(Ledger& ledger, ControlEndpoint& endpoint,
                                             Seconds host_timeout) {
  const net::Credentials& credentials = endpoint.credentials();
  const base::SteadyClock clock;
  std::vector<Ledger::Other> others = ledger.others();
  if (others.empty()) return std::nullopt;
  std::uint64_t newest_lineage = lineage_in(ledger);
  for (Ledger::Other& each : others) newest_lineage = std::max(newest_lineage, lineage_in(each.ledger));
  std::optional<Position> latest;
  for (auto& [other, is_earlier] : others) {
    Occupation found = probe_run(other, credentials, host_timeout / 10);
    // Of two processes that start together, the one with the later root gives up first.
    const Seconds deadline = clock.now() + (is_earlier ? Seconds(0) : host_timeout / 4);
    for (base::Backoff backoff(other_run_backoff); found.live && !found.live->rank && clock.now() < deadline;
         backoff.wait_once())
      found = probe_run(other, credentials, host_timeout / 10);
    if (found.live) refuse_other_run(ledger, other, credentials, found.live);
    // A later run has already found that the ranks of this one are gone.
    if (found.position.decision.lineage < newest_lineage) continue;
    if (found.silent &&
        (other.is_signed() || replies_through_store(other, endpoint, found.position, host_timeout)))
      refuse_other_run(ledger, other, credentials, found.silent);
    if (!found.position.decision.token.empty()) latest = std::move(found.position);
  }
  return latest;
}

void inherit_store(Ledger& ledger, ControlEndpoint& endpoint, Seconds host_timeout, const base::Log& log) {
  if (ledger.has_root()) return;
  const std::vector<Ledger::Other> others = ledger.others();
  if (others.empty()) return;
  const std::optional<Position> last = require_no_other_run(ledger, endpoint, host_timeout);
  if (!last) return;
  if (std::ranges::any_of(others, [](const auto& each) { return each.ledger.is_signed(); }))
    log(base::Level::warning,
        "an earlier run in this store had a different secret. Its workers are gone, so all further workers "
        "need the same secret as this one, or none if it has none");
  ledger.continue_from(*last);
}

Ledger ledger_to_report(Ledger own, const net::Credentials& credentials, Seconds patience) {
  const bool has_own_run = own.has_root();
  std::vector<Ledger::Other> others = own.others();
  for (auto& [other, is_earlier] : others) {
    const Occupation found = probe_run(other, credentials, patience);
    if (found.live && found.live->rank) refuse_other_run(own, other, credentials, found.live);
    if (!has_own_run && other.is_signed())
      refuse_other_run(own, other, credentials, found.live ? found.live : found.last);
  }
  return has_own_run || others.empty() ? std::move(own) : std::move(others.front().ledger);
}

}  // namespace tutti::membership
