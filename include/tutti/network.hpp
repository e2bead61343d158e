#pragma once

#include <string>
#include <vector>

/// The result of Communicator::network(), which `tutti info` prints too.
namespace tutti {

/// How the ranks of a communicator are connected, as one of them sees it.
struct NetworkInfo {
  /// What carries messages between hosts: "MPI", "TCP" or "TCP with TLS". Within a host, collectives use
  /// shared memory, and this carries the remaining messages. "none" in a job of one rank.
  std::string transport = {};
  /// The network interface of this host that these messages use, such as "eth1". Empty on a single host, and
  /// if MPI does not use IP, as on InfiniBand.
  std::string interface = {};
  /// An IP address at which the other hosts reach this one. Empty on a single host, and if tutti could not
  /// connect them by TCP.
  std::string address = {};
  std::vector<std::string> hosts = {};  ///< the host name of each rank
};

}  // namespace tutti
