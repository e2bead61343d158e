#pragma once

#include <cstdint>
#include <functional>
#include <memory>

#include "transport/tcp/tcp_connections.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Transport::best_message_bytes() of TCP.
inline constexpr std::uint64_t tcp_message_bytes = 240 << 10;

/// Creates a transport for all processes of a group that are connected by TCP. It needs no MPI.
/// All processes must create their transports in the same order, and before any of them is split.
///
/// If the processes also use MPI, pass a function that lets MPI make progress. The transport calls it now and
/// then while a message is incomplete, because the peer may still be waiting for an earlier one from MPI.
std::unique_ptr<Transport> make_tcp_transport(std::shared_ptr<TcpConnections> connections,
                                              std::function<void()> poll_mpi = {});

}  // namespace tutti::transport
