#pragma once

#include <string>
#include <vector>

#include "tutti/export.hpp"

/// The result of Communicator::network(), which `tutti info` prints too.
namespace tutti {

/// How the ranks of a communicator are connected, as one of them sees it.
struct NetworkInfo {
  /// The transport between nodes: "MPI", "TCP" or "TCP with TLS", or "none" in a single-rank job. This
  /// transport also carries the messages within a node that do not go through shared memory.
  std::string transport = {};
  /// The local network interface for messages between nodes, such as "eth1". Empty in a single-node job, or
  /// if MPI uses a non-IP fabric such as InfiniBand.
  std::string interface = {};
  /// An IP address at which the other nodes reach this one. Empty in a single-node job, or if tutti could not
  /// connect the nodes by TCP.
  std::string address = {};
  std::vector<std::string> hosts = {};  ///< host names, indexed by rank
};

}  // namespace tutti
