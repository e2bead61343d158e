#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "base/non_copyable.hpp"
#include "tutti/error.hpp"

/// TLS 1.3 with a pre-shared key and no certificates (RFC 8446, RFC 9257), for jobs and for the registry.
///
/// Both ends prove that they have the key. Each connection also exchanges new Diffie-Hellman keys, so a
/// secret that is stolen later does not decrypt recorded connections.
namespace tutti::net {

/// A TLS key, derived from a secret.
struct PreSharedKey {
  std::array<std::byte, 32> bytes{};
  bool is_random = false;  ///< whether the secret cannot be guessed
  /// Is sent in the clear. A listener with another name acts as if it had no key, so a caller can tell
  /// another job from its own job with a different secret.
  std::uint32_t name = 0;

  /// Derives the key by scrypt (RFC 7914). The slow derivation (32 MiB, about 0.1 s) protects secrets that
  /// people made up, because a recorded handshake allows offline guessing. Needs OpenSSL.
  static PreSharedKey from_passphrase(std::string_view secret);
  /// Derives the key by a single HMAC, from a secret with at least 128 random bits. Needs OpenSSL.
  static PreSharedKey from_random(std::string_view secret);

  /// Returns the HMAC-SHA256 of a message, as hexadecimal digits.
  std::string sign(std::string_view message) const;
  /// Whether sign() returns this signature. It takes the same time wherever they differ.
  bool verify(std::string_view message, std::string_view signature) const;

  /// Whether this build has OpenSSL, and with it encrypted connections.
  static bool available();
};

/// Returns the version of OpenSSL, or what a build without it cannot do.
std::string describe_tls();

/// Whether this processor computes AES-GCM in hardware. Otherwise ChaCha20-Poly1305 is much faster.
bool has_aes_instructions();

/// The first byte that a TLS client sends (RFC 8446, section 5.1).
inline constexpr char tls_first_byte = 22;

/// The other end does not have the key, or a record was altered, repeated, left out or inserted on its way.
/// what() is the reason that OpenSSL gives.
class TlsError : public Error {
 public:
  enum class Cause : std::uint8_t { altered, other_key, no_proof };

  TlsError(Cause found, const std::string& text) : Error(text), cause(found) {}

  Cause cause;
};

/// A TLS endpoint that does no I/O: it encrypts and decrypts through memory BIOs, and the caller reads and
/// writes the socket. It therefore works with blocking and nonblocking sockets, and never raises SIGPIPE.
///
/// Calls throw TlsError. After that, take_output() has an alert for the other end.
class Tls : private base::NonCopyable {
 public:
  enum class Role : std::uint8_t { client, server };

  /// The cipher is AES-128-GCM if both ends prefer it, and otherwise ChaCha20-Poly1305. Throws SystemError.
  Tls(Role role, const PreSharedKey& key, bool prefers_aes = has_aes_instructions());
  ~Tls();

  /// Adds encrypted bytes that have arrived.
  void add_input(std::span<const std::byte> bytes);
  /// Removes encrypted bytes that are to be sent, and returns their number.
  std::size_t take_output(std::span<std::byte> bytes);
  /// Removes input that no record has used, and returns its size. For an owner that continues without TLS.
  std::size_t take_input(std::span<std::byte> bytes);
  /// Whether some input has not been read, which may be a part of a record.
  bool has_input() const;

  /// Continues the handshake. Returns false if it needs more input.
  bool handshake();
  /// Reads plaintext, like SSL_read(). Returns the number of bytes, or 0 if no complete record has been
  /// received. The handshake must be complete.
  std::size_t read(std::span<std::byte> bytes);
  /// Encrypts all bytes, after the handshake.
  void write(std::span<const std::byte> bytes);

 private:
  struct State;

  std::unique_ptr<State> state_;
};

}  // namespace tutti::net
