#pragma once

#include <functional>
#include <memory>

#include "base/inherited_rank.hpp"
#include "base/log.hpp"
#include "bootstrap/job.hpp"
#include "bootstrap/rendezvous.hpp"
#include "tutti/join.hpp"
#include "tutti/launcher.hpp"

/// Jobs without MPI: TCP connects the processes, and they find each other as rendezvous.hpp describes.
namespace tutti::bootstrap {

/// Connects the processes that the store of `rendezvous` brings together. Collective. Throws what
/// rendezvous_through_store() throws, and PeerLostError if a process cannot be reached.
std::unique_ptr<Job> join_job(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log,
                              std::function<bool()> advance_mpi = {});
/// Connects processes that know each other's addresses already, and so need no rendezvous. It does not wait.
std::unique_ptr<Job> join_job(net::AddressBook book, const Participant& participant);

/// Whether the launcher tells its processes enough for start_tcp_job().
bool can_meet_without_mpi(const Launcher& launcher);

/// Connects the processes that a launcher has started. They meet through the store of torchrun if it serves
/// one, and otherwise at rank 0. A process that was started alone is a job by itself.
///
/// Throws TimeoutError if a process has not joined after `start_limit`, or after five minutes if that is 0.
/// `on_wait` is as in JoinOptions.
std::unique_ptr<Job> start_tcp_job(const Launcher& launcher, const base::InheritedRank& inherited,
                                   Seconds start_limit, const std::function<void()>& on_wait);

}  // namespace tutti::bootstrap
