#pragma once

#include <functional>
#include <memory>
#include <span>

#include "base/clock.hpp"
#include "base/log.hpp"
#include "bootstrap/job.hpp"
#include "transport/transport.hpp"
#include "tutti/network.hpp"

namespace tutti::bootstrap {

/// The connections between all ranks of a job.
struct Network {
  std::unique_ptr<transport::Transport> transport;
  NetworkCosts costs = {};  ///< empty if not measured
  std::shared_ptr<transport::TcpConnections> connections =
      {};  ///< those that `transport` uses; null if it uses only MPI

  bool uses_mpi = false;  ///< whether `transport` sends any messages by MPI

  /// Whether a rank encrypts its messages between nodes, so that nothing else may carry gradients between
  /// them.
  bool is_encrypted = false;
};

/// The result of compare_with_mpi().
struct Comparison {
  NetworkCosts costs = {};  ///< of TCP
  bool is_slower = false;
};

/// Tells whether TCP is clearly slower than MPI, as it is if MPI uses several networks at once. A measurement
/// is short, and another process can spoil it. That would slow down the whole job, so a bad one is repeated.
Comparison compare_with_mpi(const NetworkCost& by_mpi, const std::function<NetworkCosts()>& measure);

/// Connects all ranks of a job. Collective.
///
/// On Ethernet, a short message by MPI often takes twice as long as one that is sent directly by TCP. So this
/// measures both, and collectives use TCP between nodes unless MPI is clearly faster. Messages within a node
/// always use MPI. `allows_tcp` must be the same on every rank; if it is false, nothing is measured. See
/// Job::measure_network() for `sites`.
///
/// MPI does not encrypt. So if the job does, all messages use TCP, or this throws AgreedError.
Network connect_ranks(const Job& job, std::span<const Rank> sites, bool allows_tcp, const base::Log& log);

/// The job of a Session, as a group of join() sees it.
struct EnclosingJob {
  const Job& job;
  bool prefers_tcp = false;  ///< what connect_ranks() has chosen between its nodes
  NetworkCosts costs = {};   ///< of that choice
};

/// Connects the ranks of a group as connect_ranks() has connected the job that all of them belong to, without
/// measuring again. `group` has formed without MPI, which gives every wait for a rank a timeout.
/// Collective.
Network connect_group(const Job& group, const EnclosingJob& enclosing);

/// Describes how this rank is connected, except for the hosts. `enclosing` is null unless connect_group() was
/// used.
NetworkInfo describe_network(const Job& job, const Network& network, const EnclosingJob* enclosing);

}  // namespace tutti::bootstrap
