#include "bootstrap/network.hpp"

#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/settings.hpp"
#include "net/addresses.hpp"
#include "net/handshake.hpp"
#include "transport/mixed_transport.hpp"
#include "transport/setup_collectives.hpp"
#include "transport/tcp/tcp_connections.hpp"
#include "transport/tcp/tcp_transport.hpp"

namespace tutti::bootstrap {
namespace {

/// If a short message takes MPI less than this, its network is faster than TCP.
constexpr Seconds min_tcp_latency{5e-6};

/// Connects the ranks of a job under MPI by TCP as well. If that fails on any rank, the result has no
/// transport, and `problem` tells why. Collective.
Network connect_by_tcp(const Job& job, std::string& problem) {
  Network network;
  try {
    network.connections = std::make_shared<transport::TcpConnections>(job.watch());
    if (job.is_shared_with_program()) network.connections->serve_if_neglected();
    network.transport = transport::make_tcp_transport(network.connections, job.poll());
  } catch (const Error& error) {
    problem = error.what();
  }
  problem = job.first_error(problem);
  if (!problem.empty()) return {};
  // Connections are made on first use. This makes one to the port of every rank, while MPI is still a
  // fallback.
  try {
    std::int64_t nothing = 0;
    transport::SetupCollectives(*network.transport, {}, own_connection_limit).allreduce_min({&nothing, 1});
  } catch (const Error& error) {
    problem = error.what();
  }
  problem = job.first_error(problem);
  return problem.empty() ? std::move(network) : Network{};
}

Network connect_encrypted(const Job& job) {
  std::string problem = "MPI does not use an IP network here, so name one by TUTTI_INTERFACE";
  if (job.may_use_own_network()) {
    problem.clear();
    if (Network network = connect_by_tcp(job, problem); network.transport) {
      network.is_encrypted = true;
      return network;
    }
  }
  base::fail<base::AgreedError>(
      "with TUTTI_SECRET_FILE, messages between nodes are encrypted, which needs TCP: {}; or set "
      "TUTTI_ENCRYPT=off",
      problem);
}

bool encrypts_without_mpi(const Job& job) {
  return job.connections() && job.connections()->watch().connector().encrypts();
}

}  // namespace

Comparison compare_with_mpi(const NetworkCost& by_mpi, const std::function<NetworkCosts()>& measure) {
  constexpr int attempts = 3;
  Comparison result{.is_slower = true};
  for (int attempt = 0; attempt < attempts && result.is_slower; ++attempt) {
    result.costs = measure();
    const NetworkCost cost = result.costs.slowest().value_or(NetworkCost{});
    result.is_slower =
        cost.latency > 1.5 * by_mpi.latency || cost.seconds_per_byte > 2 * by_mpi.seconds_per_byte;
  }
  return result;
}

Network connect_ranks(const Job& job, std::span<const Rank> sites, bool allows_tcp, const base::Log& log) {
  if (job.watch() && job.watch()->connector().encrypts() && !job.has_one_node())
    return connect_encrypted(job);
  Network network{.transport = job.make_world_transport(),
                  .connections = job.connections(),
                  .uses_mpi = job.uses_mpi(),
                  .is_encrypted = encrypts_without_mpi(job)};
  if (!allows_tcp || !job.watch() || !job.may_use_own_network()) return network;
  network.costs = job.measure_network(*network.transport, sites);
  if (!network.costs.slowest()) return network;
  const NetworkCost by_mpi = *network.costs.slowest();
  // TCP would also replace a fast network within the sites.
  if (network.costs.between_nodes.value_or(by_mpi).latency < min_tcp_latency) return network;
  std::string problem;
  Network tcp = connect_by_tcp(job, problem);
  if (!tcp.transport) {
    if (job.rank() == 0)
      log(base::Level::warning,
          "cannot connect the nodes by TCP, {}; messages between them use MPI, which may be slower; "
          "TUTTI_TCP=off skips this attempt",
          problem);
    return network;
  }
  const auto [costs, is_slower] =
      compare_with_mpi(by_mpi, [&] { return job.measure_network(*tcp.transport, sites); });
  if (job.rank() == 0)
    log(base::Level::info, "messages between nodes take {:.1f} us by MPI, and {:.1f} us by TCP",
        by_mpi.latency.count() * 1e6, costs.slowest().value_or(NetworkCost{}).latency.count() * 1e6);
  if (is_slower) return network;
  return {transport::make_mixed_transport(std::move(network.transport), std::move(tcp.transport),
                                          job.node_leader()),
          costs, tcp.connections, true};
}

Network connect_group(const Job& group, const EnclosingJob& enclosing) {
  const Job& job = enclosing.job;
  Network tcp{.transport = group.make_world_transport(),
              .connections = group.connections(),
              .is_encrypted = encrypts_without_mpi(group)};
  if (tcp.is_encrypted && !group.has_one_node()) return tcp;
  // The group has connections on the network that leads to its store, which need not be the job's.
  const bool may_use_tcp =
      enclosing.prefers_tcp && group.any_watch()->outside_address() == job.any_watch()->outside_address();
  const bool all_may_use_tcp = group.all_true(may_use_tcp);
  const auto [claimed_ranks, identity] =
      group.allgather_with_id(job.rank(), base::hash_string(net::make_token()));
  std::vector<Rank> ranks;
  for (const std::int64_t rank : claimed_ranks) {
    base::require(rank >= 0 && rank < job.size(),
                  "a process of the group claims to be rank {} of a job with {}", rank, job.size());
    ranks.push_back(static_cast<Rank>(rank));
  }
  std::unique_ptr<transport::Transport> mpi = job.make_group_transport(ranks, identity);
  if (group.has_one_node()) return {.transport = std::move(mpi), .uses_mpi = true};
  if (!all_may_use_tcp) return {.transport = std::move(mpi), .costs = enclosing.costs, .uses_mpi = true};
  if (job.is_shared_with_program()) tcp.connections->serve_if_neglected();
  auto between = transport::make_tcp_transport(tcp.connections, job.poll());
  return {transport::make_mixed_transport(std::move(mpi), std::move(between), group.node_leader()),
          enclosing.costs, tcp.connections, true};
}

NetworkInfo describe_network(const Job& job, const Network& network, const EnclosingJob* enclosing) {
  NetworkInfo info;
  info.transport = job.size() == 1 ? "none" : network.connections ? "TCP" : "MPI";
  if (network.is_encrypted) info.transport += " with TLS";
  if (job.has_one_node()) return info;
  if (job.any_watch() != nullptr) info.address = job.any_watch()->outside_address();
  const Job& with_mpi = enclosing != nullptr ? enclosing->job : job;
  info.interface = net::interface_with(network.connections ? info.address : with_mpi.address_of_mpi());
  return info;
}

}  // namespace tutti::bootstrap
