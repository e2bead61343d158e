#include "registry/connection.hpp"

#include <algorithm>
#include <array>
#include <cctype>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>

#include "base/error.hpp"

namespace tutti::registry {
namespace {

using Preamble = std::array<char, unencrypted_preamble.size()>;

constexpr std::string_view requires_secret = "TUTTITLS";  ///< the answer of a registry that accepts TLS only

std::span<const std::byte> bytes_of(std::string_view text) {
  return std::as_bytes(std::span(text));
}

/// Replaces bytes that a terminal cannot show.
std::string printable(std::string_view text) {
  std::string result(text);
  std::ranges::replace_if(
      result, [](char c) { return std::isprint(static_cast<unsigned char>(c)) == 0; }, '?');
  return result;
}

constexpr std::size_t max_bytes = 64 << 10;

}  // namespace

std::unique_ptr<Connection> connect_to_registry(net::Socket socket, const std::optional<PreSharedKey>& key) {
  if (key) return connect_tls(std::move(socket), *key);
  if (!socket.on_loopback())
    base::fail<HandshakeError>(
        "the registry at {} is on another machine, where connections need a secret: give this client the "
        "secret file of the registry",
        socket.peer());
  socket.send(bytes_of(unencrypted_preamble));
  Preamble answer{};
  socket.receive(std::as_writable_bytes(std::span(answer)));
  const std::string_view text(answer.data(), answer.size());
  if (text == requires_secret)
    base::fail<HandshakeError>(
        "the registry at {} requires a secret: give this client the secret file of the registry",
        socket.peer());
  if (text != unencrypted_preamble)
    base::fail<HandshakeError>("{} is not a tutti registry: it answered '{}'; check host and port",
                               socket.peer(), printable(text));
  return std::make_unique<Connection>(std::move(socket));
}

std::unique_ptr<Connection> accept_client(net::Socket socket, const std::optional<PreSharedKey>& key) {
  Preamble preamble{};
  const auto received = std::as_writable_bytes(std::span(preamble));
  socket.receive(received);
  const std::string_view text(preamble.data(), preamble.size());
  if (text[0] == net::tls_first_byte) {
    if (key) return accept_tls(std::move(socket), *key, received);
    socket.send_last(bytes_of(unencrypted_preamble));
    throw HandshakeError("the client uses a secret, but this registry has none: start it with --secret-file");
  }
  if (text != unencrypted_preamble)
    base::fail<HandshakeError>("{} is not a tutti client: it sent '{}'", socket.peer(), printable(text));
  if (key) {
    socket.send_last(bytes_of(requires_secret));
    throw HandshakeError("the client has no secret: give it the secret file of this registry");
  }
  socket.send(bytes_of(unencrypted_preamble));
  return std::make_unique<Connection>(std::move(socket));
}

void send(Connection& connection, const Message& message) {
  const std::string text = message.dump();
  base::require(
      text.size() <= max_bytes,
      "a message has {} bytes, but at most {} are allowed: shorten the name or the identity of the client",
      text.size(), max_bytes);
  const auto length = static_cast<std::uint32_t>(text.size());
  std::vector<std::byte> bytes(sizeof length + text.size());
  std::memcpy(bytes.data(), &length, sizeof length);
  std::memcpy(bytes.data() + sizeof length, text.data(), text.size());
  connection.send(bytes);
}

Message receive(Connection& connection) {
  std::uint32_t length = 0;
  connection.receive(std::as_writable_bytes(std::span(&length, 1)));
  std::string text(std::min<std::size_t>(length, max_bytes), '\0');
  connection.receive(std::as_writable_bytes(std::span(text)));
  try {
    Message message = Message::parse(text);
    if (length <= max_bytes && message.is_object()) return message;
  } catch (const Message::Error&) {
    // Reported below, like JSON that is not an object.
  }
  base::fail<PeerLostError>("{} sent data that is not a message", connection.socket().peer());
}

void send_parameters(Connection& connection, std::span<const float> parameters) {
  connection.send(std::as_bytes(parameters));
}

std::vector<float> receive_parameters(Connection& connection, std::size_t count) {
  constexpr std::size_t chunk = 256 << 10;
  std::vector<float> values;
  values.reserve(count);
  while (values.size() < count) {
    const std::size_t start = values.size();
    values.resize(std::min(count, start + chunk));
    connection.receive(std::as_writable_bytes(std::span(values).subspan(start)));
  }
  return values;
}

}  // namespace tutti::registry
