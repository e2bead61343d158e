#pragma once

#include <optional>

#include "base/log.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/ledger.hpp"

/// Keeps a process from starting a second run beside one that has another secret, or none.
///
/// Each secret has roots and keys of its own in a store, because it ignores the values of all others. So a
/// process that is about to begin or take over a run first reads the other runs, without being able to verify
/// them, and probes their workers. It does so after it has written its own entry, so of two processes that
/// start together, at least one sees the other.
///
/// A forged run can keep a process from starting, as any writer of the store can. It has no effect on a live
/// run, whose ranks and joining workers never look.
namespace tutti::membership {

/// Throws InvalidArgument, with the command that fixes it, if a run with another secret may have live
/// workers. Otherwise returns the last decision of the latest such run, if there is one. Throws SystemError
/// while the store is unreachable.
std::optional<Position> require_no_other_run(Ledger& ledger, ControlEndpoint& endpoint, Seconds host_timeout);

/// Prepares a store in which this secret has no root yet. The run continues from the last decision of a run
/// with another secret whose workers are gone. Throws as require_no_other_run().
void inherit_store(Ledger& ledger, ControlEndpoint& endpoint, Seconds host_timeout, const base::Log& log);

/// Returns the ledger of the run that `tutti status` reports, which may be that of an earlier run without a
/// secret. Throws InvalidArgument if the run of the store has another secret.
Ledger ledger_to_report(Ledger own, const net::Credentials& credentials, Seconds patience);

}  // namespace tutti::membership
