#pragma once

#include <functional>
#include <string>

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

/// Groups of processes that need no MPI. The processes find each other through a key-value store that they
/// already have, such as the store of torchrun, a database or a shared directory:
///
///     tutti::Communicator group = tutti::join({.rank = 0, .size = 2, .put = put, .get = get});
///     group.allreduce(gradient, tutti::Op::average);
namespace tutti {

class Session;

/// The rank of this process in a new group, and the store through which the processes find each other.
struct Rendezvous {
  Rank rank = 0;  ///< from 0 to size − 1
  Rank size = 1;  ///< number of processes in the group
  /// Sets a key, overwriting any earlier value. Groups that form concurrently need distinct keys, so give
  /// each its own prefix. Keys left over from earlier groups or attempts are harmless.
  std::function<void(const std::string& key, const std::string& value)> put = {};
  /// Returns a key's value, or "" if it is not set yet, in which case tutti retries. It may also block until
  /// the key is set, but JoinOptions::timeout cannot interrupt it.
  std::function<std::string(const std::string& key)> get = {};
};

/// Settings of a group. The TUTTI_* environment variables apply as well.
struct JoinOptions {
  /// The name or address of a node that all processes can reach, such as the node of the store. tutti uses
  /// the network that routes to this node, unless TUTTI_INTERFACE names a network. If empty, the networks of
  /// rank 0 are tried in turn.
  std::string common_host = {};
  /// Timeout in seconds for each wait inside join(), and for each operation. 0 means TUTTI_TIMEOUT for
  /// operations, and five minutes for join().
  double timeout = 0;
  /// Called several times a second, on the caller's thread, until all processes have arrived. It may throw to
  /// end the wait; the exception propagates out of join().
  std::function<void()> on_wait = {};
  /// Lets the group use MPI. If all processes pass a session of the same job, and MPI has
  /// MPI_THREAD_MULTIPLE, the group communicates in the same way as that job, on its own MPI communicator.
  /// Such a group refuses all calls once the session has ended. In other cases, this field has no effect.
  Session* session = nullptr;
  int compute_threads = 0;  ///< as in SessionOptions
};

/// Creates a group. Collective over its processes only. A process can be in any number of groups. Ranks on
/// the same node use shared memory. Between nodes they use TCP, or MPI if JoinOptions::session allows it.
///
/// GPU buffers use NCCL as in a Session; see docs/guides/gpus.md. The first collective on a GPU buffer must
/// set CallOptions::stream.
///
/// Rank 0 publishes a random token in the store, and ranks authenticate with it. If untrusted users can read
/// the store or the network traffic, set TUTTI_SECRET_FILE to use TLS; see SECURITY.md.
/// docs/guides/clusters.md describes the other environment variables.
///
/// Throws InvalidArgument if the arguments or variables are invalid or rank 0 rejects this process, a
/// TimeoutError naming the processes that never arrived, and PeerLostError if one exits or is unreachable.
TUTTI_API Communicator join(const Rendezvous& rendezvous, const JoinOptions& options = {});

}  // namespace tutti
