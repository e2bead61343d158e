#pragma once

#include <cstdint>
#include <memory>

#include "transport/tcp/tcp_connections.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Transport::best_message_bytes() of TCP.
inline constexpr std::uint64_t tcp_message_bytes = 240 << 10;

/// Creates a transport for all processes of a group that are connected by TCP. It needs no MPI.
/// All processes must create their transports in the same order, and before any of them is split.
std::unique_ptr<Transport> make_tcp_transport(std::shared_ptr<TcpConnections> connections);

}  // namespace tutti::transport
