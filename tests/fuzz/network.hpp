#pragma once

#include <cstdint>
#include <memory>
#include <string_view>

#include "base/log.hpp"
#include "driver.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"
#include "net/tls.hpp"

/// Lets a fuzz target play the other end of connections.
namespace tutti::fuzz {

/// Moves this process into a network namespace that has only loopback. Inputs contain addresses, which must
/// not be called on a real network, and so many connections would use up the ports of the machine. Exits with
/// a message if that is not permitted.
void isolate_network();

inline base::Log quiet_log() {
  return {base::Level::error, "fuzz"};
}

/// Returns a fixed key. Deriving one from a file takes as long as hundreds of inputs.
net::PreSharedKey key_number(std::uint8_t number);
/// Returns fixed credentials, so that inputs can be repeated. Builds without OpenSSL ignore `has_key`.
net::Credentials credentials(bool has_key = false, bool encrypts = false);

net::Socket listen_on_loopback();
net::Socket connect_to(const net::Address& address);

/// Sends bytes. It is no error if the other end has closed the connection.
void send(net::Socket& socket, std::string_view bytes);
/// Shows the other end that nothing more will arrive.
void end_output(const net::Socket& socket);
/// Lets the destructor of the socket reset the connection.
void reset_at_close(const net::Socket& socket);
/// Discards what has arrived. Returns whether the other end has closed the connection.
bool is_closed(const net::Socket& socket);
/// Ends the output, and waits until the other end has closed the connection.
void finish(net::Socket& socket);

/// Makes a valid handshake with a Listener of another thread. Returns null if it is refused.
std::unique_ptr<net::Stream> call(const net::Address& address, const net::Credentials& credentials,
                                  const net::Hello& hello);
/// Returns when the event loop of a Listener has begun another turn, in which it sees all that was sent
/// before. Without this, the order of steps would depend on the scheduler.
void await_turn(const net::Address& address);

}  // namespace tutti::fuzz
