#include <algorithm>
#include <string>
#include <string_view>
#include <vector>

#include "base/error.hpp"
#include "registry/connection.hpp"

namespace tutti::registry {
namespace {

using net::Tls;

constexpr std::size_t max_write = 128 << 10;  ///< bytes encrypted before they are sent

/// `Socket` moves the bytes, so its timeouts and interrupts apply to TLS as well.
class TlsConnection final : public Connection {
 public:
  /// Makes the handshake. `received` are bytes that were already taken from the socket.
  TlsConnection(net::Socket socket, const PreSharedKey& key, Tls::Role role,
                std::span<const std::byte> received)
      : Connection(std::move(socket)),
        role_(role),
        tls_(role, key, "tutti registry"),
        buffer_(max_write + (4 << 10)) {
    tls_.add_input(received);
    run([&] { return tls_.handshake() ? 1U : 0U; });
  }

  void send(std::span<const std::byte> bytes) override {
    while (!bytes.empty()) {
      const auto part = bytes.first(std::min(bytes.size(), max_write));
      bytes = bytes.subspan(run([&] {
        tls_.write(part);
        return part.size();
      }));
    }
  }

  void receive(std::span<std::byte> bytes) override {
    while (!bytes.empty()) bytes = bytes.subspan(run([&] { return tls_.read(bytes); }));
  }

  void wait() override {
    if (!tls_.has_input()) socket().wait();
  }

 private:
  /// Repeats a call until it returns more than 0, and exchanges the bytes that it needs. Returns its result.
  template <class Call>
  std::size_t run(const Call& call) {
    try {
      while (true) {
        const std::size_t result = call();
        send_encrypted();
        if (result > 0) return result;
        tls_.add_input(std::span(buffer_).first(socket().receive_some(buffer_)));
      }
    } catch (const net::TlsError& error) {
      fail(error);
    }
  }

  void send_encrypted() {
    while (const std::size_t count = tls_.take_output(buffer_))
      socket().send(std::span(buffer_).first(count));
  }

  /// Tells the other end that the connection failed, and throws.
  [[noreturn]] void fail(const net::TlsError& error) {
    using Cause = net::TlsError::Cause;
    const std::string_view answer(reinterpret_cast<const char*>(buffer_.data()), unencrypted_preamble.size());
    const bool unencrypted = answer == unencrypted_preamble;
    const std::string& peer = socket().peer();
    send_alert();
    if (error.cause == Cause::altered)
      base::fail<PeerLostError>(
          "a message between {} and this process was forged or altered on its way ({}); if this happens "
          "again, check the network between them",
          peer, error.what());
    if (unencrypted)
      base::fail<HandshakeError>(
          "the registry at {} has no secret, but this client uses one: start the registry with --secret-file",
          peer);
    if (error.cause == Cause::other_key && role_ == Tls::Role::server)
      throw HandshakeError("the client has another secret: give it the secret file of this registry");
    if (error.cause == Cause::other_key)
      base::fail<HandshakeError>(
          "{} has another secret: give this client the secret file of the registry ({})", peer, error.what());
    base::fail<HandshakeError>(
        "{} did not prove that it has the secret ({}): check that it is part of tutti and has the same "
        "secret",
        peer, error.what());
  }

  void send_alert() {
    try {
      send_encrypted();
      if (role_ == Tls::Role::server) socket().send_last({});
    } catch (const PeerLostError&) {
      // The other end has closed the connection, so it needs no alert.
    } catch (const TimeoutError&) {
      // It does not read either.
    }
  }

  Tls::Role role_;
  Tls tls_;
  std::vector<std::byte> buffer_;
};

}  // namespace

std::unique_ptr<Connection> connect_tls(net::Socket socket, const PreSharedKey& key) {
  return std::make_unique<TlsConnection>(std::move(socket), key, Tls::Role::client,
                                         std::span<const std::byte>());
}

std::unique_ptr<Connection> accept_tls(net::Socket socket, const PreSharedKey& key,
                                       std::span<const std::byte> received) {
  return std::make_unique<TlsConnection>(std::move(socket), key, Tls::Role::server, received);
}

}  // namespace tutti::registry
