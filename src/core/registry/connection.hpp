#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/json.hpp"
#include "base/non_copyable.hpp"
#include "net/socket.hpp"
#include "net/tls.hpp"

namespace tutti::registry {

/// The two ends cannot work together: one is not part of tutti, has another version, or another secret.
/// Connecting again does not help.
class HandshakeError : public InvalidArgument {
 public:
  using InvalidArgument::InvalidArgument;
};

using net::PreSharedKey;

/// The first bytes that both ends of an unencrypted connection send, the client before the registry.
inline constexpr std::string_view unencrypted_preamble = "TUTTIREG";

/// A byte stream between a client and its registry. This class sends bytes as they are, which is for
/// connections inside one machine only; `TlsConnection` encrypts them. Throws what `Socket` throws.
class Connection : private base::NonCopyable {
 public:
  explicit Connection(net::Socket socket) : socket_(std::move(socket)) {}

  virtual ~Connection() = default;

  virtual void send(std::span<const std::byte> bytes) { socket_.send(bytes); }

  /// Fills `bytes` completely.
  virtual void receive(std::span<std::byte> bytes) { socket_.receive(bytes); }

  /// Waits until data or the end of the connection arrives, without a timeout.
  virtual void wait() { socket_.wait(); }

  net::Socket& socket() { return socket_; }

 private:
  net::Socket socket_;
};

/// Begins the connection of a client whose socket has just connected. With a key it uses TLS. Without one,
/// the registry must run on this machine. Throws HandshakeError if the registry does not accept the client.
std::unique_ptr<Connection> connect_to_registry(net::Socket socket, const std::optional<PreSharedKey>& key);

/// Begins the connection of a registry to a client that has just connected. With a key it accepts TLS only.
/// If it refuses the client, it sends the reason and throws HandshakeError.
std::unique_ptr<Connection> accept_client(net::Socket socket, const std::optional<PreSharedKey>& key);

// With TLS, a message that was altered, repeated, left out or inserted on its way ends the connection with
// PeerLostError. See net/tls.hpp.

/// Begins TLS as the client. Throws HandshakeError if the registry does not have the same key.
std::unique_ptr<Connection> connect_tls(net::Socket socket, const PreSharedKey& key);

/// Begins TLS as the registry. `received` are the first bytes of the client, already taken from the socket.
/// Throws HandshakeError if the client does not have the same key.
std::unique_ptr<Connection> accept_tls(net::Socket socket, const PreSharedKey& key,
                                       std::span<const std::byte> received);

/// The messages between clients and their registry: JSON objects, some of them followed by parameters (fp32).
///
///   request                                                          answer
///   {"request": "join", "client": NAME, "id": ID,
///    "identity": [[NAME, VALUE], …]}                                 {"version"}, or {"empty": true}
///   {"request": "initialize", "count": N} parameters                 {"version"}
///   {"request": "pull"}                                              {"version", "count"} parameters
///   {"request": "push", "version", "samples", "sequence", "count"}
///   parameters                                                       {"version", "staleness", "weight"}
///   {"request": "leave"}                                             none
///
/// If the registry refuses a request, it answers {"error": TEXT, "mismatch": BOOL}. `mismatch` means that the
/// client trains another model.
using Message = base::Json;

void send(Connection& connection, const Message& message);
/// Throws PeerLostError if the received bytes are not a message.
Message receive(Connection& connection);

void send_parameters(Connection& connection, std::span<const float> parameters);
/// Allocates memory as the parameters arrive, so a false `count` cannot exhaust it.
std::vector<float> receive_parameters(Connection& connection, std::size_t count);

}  // namespace tutti::registry
