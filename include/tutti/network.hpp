#pragma once

#include <string>
#include <vector>

/// The result of Communicator::network(), which `tutti info` prints too.
namespace tutti {

/// How the ranks of a communicator are connected, as one of them sees it.
struct NetworkInfo {
  /// The inter-host transport: "MPI", "TCP" or "TCP with TLS"; "none" in a single-rank job. It also carries
  /// the intra-host messages that do not go through shared memory.
  std::string transport = {};
  /// The local network interface for inter-host messages, such as "eth1". Empty in a single-host job, or if
  /// MPI uses a non-IP fabric such as InfiniBand.
  std::string interface = {};
  /// An IP address at which the other hosts reach this one. Empty on a single host, and if tutti could not
  /// connect them by TCP.
  std::string address = {};
  std::vector<std::string> hosts = {};  ///< host names, indexed by rank
};

}  // namespace tutti
