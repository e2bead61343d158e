#pragma once

#include <functional>
#include <string>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

/// Groups of processes without MPI. The processes find each other through a key-value store that they already
/// have, such as the store of torchrun, a database or a shared folder:
///
///     tutti::Communicator group = tutti::join({.rank = 0, .size = 2, .put = put, .get = get});
///     group.allreduce(gradient, tutti::Op::average);
namespace tutti {

/// The rank of this process in a new group, and the store through which the processes find each other.
struct Rendezvous {
  Rank rank = 0;
  Rank size = 1;  ///< number of processes in the group
  /// Stores a value under a key, and replaces an earlier one. Groups that form at the same time need keys of
  /// their own: use another prefix for each. Keys of earlier groups and attempts do no harm.
  std::function<void(const std::string& key, const std::string& value)> put = {};
  /// Returns the value of a key, or "" if it has none yet; it is then called again. It may also wait for the
  /// value, but JoinOptions::timeout cannot end that wait.
  std::function<std::string(const std::string& key)> get = {};
};

/// Settings of a group. The TUTTI_* environment variables apply as well.
struct JoinOptions {
  /// A host that all processes can reach, such as that of the store. Unless TUTTI_INTERFACE names a network,
  /// messages use the one that leads there. If empty, the networks of rank 0 are tried in turn.
  std::string common_host = {};
  /// Time limit in seconds for each wait of join(), and for each operation. 0 means that TUTTI_TIMEOUT
  /// applies to operations, and five minutes to join().
  double timeout = 0;
  /// Called several times a second, on the caller's thread, until all processes have come. It may throw to
  /// end the wait; join() passes the exception on.
  std::function<void()> on_wait = {};
};

/// Creates a group. Its processes call this together; others need not call it. A process can be in any number
/// of groups. Processes on the same machine exchange data by shared memory, others by TCP. Buffers must
/// be in host memory; only the communicators of a Session use GPUs.
///
/// Rank 0 publishes a random token in the store, and ranks authenticate with it. If untrusted users can read
/// the store or the network traffic, set TUTTI_SECRET_FILE to use TLS; see SECURITY.md. docs/clusters.md
/// describes the other environment variables.
///
/// Throws InvalidArgument if the arguments or variables are invalid or rank 0 refuses this process,
/// TimeoutError that names the processes that do not come, and PeerLostError if one ends or cannot be
/// reached.
TUTTI_API Communicator join(const Rendezvous& rendezvous, const JoinOptions& options = {});

}  // namespace tutti
