#pragma once

#include <memory>

#include "base/log.hpp"
#include "base/options.hpp"
#include "bootstrap/job.hpp"
#include "bootstrap/rendezvous.hpp"
#include "tutti/join.hpp"

/// Jobs without MPI: TCP connects the processes, and they find each other as rendezvous.hpp describes.
namespace tutti::bootstrap {

/// Connects the processes that the store of `rendezvous` brings together. Collective. Throws what
/// rendezvous_through_store() throws, and PeerLostError if a process cannot be reached.
std::unique_ptr<Job> join_job(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log);
/// Does the same with explicit settings instead of the environment's.
std::unique_ptr<Job> join_job(const Participant& participant, const Rendezvous& rendezvous,
                              const std::string& common_host);

/// Connects the processes that torchrun or `tutti --ranks` has started. They meet through the store that the
/// variables MASTER_ADDR and MASTER_PORT name. If the launcher has none there, rank 0 listens there. A
/// process that was started alone is a job by itself.
///
/// Throws TimeoutError if a process has not joined after `start_limit`, or after five minutes if that is 0.
std::unique_ptr<Job> start_tcp_job(const base::LaunchHint& hint, Seconds start_limit);

}  // namespace tutti::bootstrap
