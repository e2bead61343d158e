#include "net/tls.hpp"

#include "base/error.hpp"

#if defined(__aarch64__)
#include <asm/hwcap.h>
#include <sys/auxv.h>
#endif

bool tutti::net::has_aes_instructions() {
#if defined(__x86_64__)
  return __builtin_cpu_supports("aes") && __builtin_cpu_supports("pclmul");
#elif defined(__aarch64__)
  return (getauxval(AT_HWCAP) & HWCAP_AES) != 0;
#else
  return false;
#endif
}

#if TUTTI_HAVE_OPENSSL
#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>
#include <openssl/ssl.h>

#include <algorithm>

namespace tutti::net {
namespace {

struct Deleter {
  void operator()(SSL_CTX* context) const { SSL_CTX_free(context); }

  void operator()(SSL* ssl) const { SSL_free(ssl); }
};

const unsigned char* data_of(std::string_view text) {
  return reinterpret_cast<const unsigned char*>(text.data());
}

/// Returns the text of the first error that OpenSSL reports for this thread.
std::string openssl_error() {
  const char* text = ERR_reason_error_string(ERR_peek_error());
  return text != nullptr ? text : "no reason given";
}

/// The public name of a key. Tokens keep jobs and registries apart, even if they have the same secret.
std::string identity_of(const PreSharedKey& key) {
  return key.name == 0 ? "tutti" : fmt::format("tutti {:08x}", key.name);
}

/// The application data of an OpenSSL connection.
struct NamedKey {
  PreSharedKey key;
  std::string identity;
};

const NamedKey& key_of(SSL* ssl) {
  return *static_cast<const NamedKey*>(SSL_get_app_data(ssl));
}

/// OpenSSL counts bytes in an int.
int size_for_openssl(std::size_t bytes) {
  return static_cast<int>(std::min<std::size_t>(bytes, 1 << 30));
}

std::size_t take_from(BIO* memory, std::span<std::byte> bytes) {
  return static_cast<std::size_t>(
      std::max(0, BIO_read(memory, bytes.data(), size_for_openssl(bytes.size()))));
}

/// Returns the key in the form in which OpenSSL takes it. Null if there is no memory.
///
/// The cipher of the session only determines the hash, so the two ends can still agree on AES-128-GCM.
SSL_SESSION* make_session(SSL* ssl) {
  constexpr std::array<unsigned char, 2> chacha20_poly1305_sha256{0x13, 0x03};
  const PreSharedKey& key = key_of(ssl).key;
  SSL_SESSION* session = SSL_SESSION_new();
  if (session != nullptr &&
      SSL_SESSION_set1_master_key(session, reinterpret_cast<const unsigned char*>(key.bytes.data()),
                                  key.bytes.size()) == 1 &&
      SSL_SESSION_set_cipher(session, SSL_CIPHER_find(ssl, chacha20_poly1305_sha256.data())) == 1 &&
      SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1)
    return session;
  SSL_SESSION_free(session);
  return nullptr;
}

/// OpenSSL calls this function when a client offers its key.
int offer_key(SSL* ssl, const EVP_MD* /*hash*/, const unsigned char** name, std::size_t* length,
              SSL_SESSION** session) {
  const std::string& identity = key_of(ssl).identity;
  *name = data_of(identity);
  *length = identity.size();
  *session = make_session(ssl);
  return *session != nullptr ? 1 : 0;
}

/// OpenSSL calls this function when a server receives the name of a key.
int find_key(SSL* ssl, const unsigned char* name, std::size_t length, SSL_SESSION** session) {
  const std::string& identity = key_of(ssl).identity;
  const bool known = std::equal(name, name + length, data_of(identity), data_of(identity) + identity.size());
  *session = known ? make_session(ssl) : nullptr;
  return !known || *session != nullptr ? 1 : 0;
}

std::unique_ptr<SSL_CTX, Deleter> make_context() {
  std::unique_ptr<SSL_CTX, Deleter> context(SSL_CTX_new(TLS_method()));
  if (!context || SSL_CTX_set_min_proto_version(context.get(), TLS1_3_VERSION) != 1 ||
      SSL_CTX_set_max_proto_version(context.get(), TLS1_3_VERSION) != 1)
    base::fail<SystemError>("cannot set up TLS 1.3: {}", openssl_error());
  // A system-wide configuration could allow connections without Diffie-Hellman keys.
  SSL_CTX_clear_options(context.get(), SSL_OP_ALLOW_NO_DHE_KEX);
  // The server's order of the ciphers decides, unless the client puts ChaCha20 first.
  SSL_CTX_set_options(context.get(), SSL_OP_CIPHER_SERVER_PREFERENCE | SSL_OP_PRIORITIZE_CHACHA);
  SSL_CTX_set_psk_use_session_callback(context.get(), offer_key);
  SSL_CTX_set_psk_find_session_callback(context.get(), find_key);
  SSL_CTX_set_session_cache_mode(context.get(), SSL_SESS_CACHE_OFF);
  SSL_CTX_set_num_tickets(context.get(), 0);
  return context;
}

/// A context takes longer to create than a handshake, so all connections share one. It never changes, and is
/// never freed, since connections may outlive static objects.
SSL_CTX* shared_context() {
  static SSL_CTX* const context = make_context().release();
  return context;
}

}  // namespace

struct Tls::State {
  NamedKey key;
  std::unique_ptr<SSL, Deleter> ssl;
  BIO* input = nullptr;  ///< `ssl` owns both
  BIO* output = nullptr;
  bool is_established = false;
  std::size_t records_under_key = 0;  ///< an upper bound

  /// Makes a call of OpenSSL, and returns its result; 0 if it needs more input.
  template <class Call>
  std::size_t run(const Call& call) {
    ERR_clear_error();
    const int result = call(ssl.get());
    if (result > 0) return static_cast<std::size_t>(result);
    if (SSL_get_error(ssl.get(), result) == SSL_ERROR_WANT_READ) return 0;
    const int reason = ERR_GET_REASON(ERR_peek_error());
    if (is_established || reason == SSL_R_DECRYPTION_FAILED_OR_BAD_RECORD_MAC ||
        reason == SSL_R_DIGEST_CHECK_FAILED)
      throw TlsError(TlsError::Cause::altered, openssl_error());
    const bool is_other_key = reason == SSL_R_BINDER_DOES_NOT_VERIFY ||
                              reason == SSL_R_SSLV3_ALERT_ILLEGAL_PARAMETER ||
                              reason == SSL_R_TLSV1_ALERT_DECRYPT_ERROR;
    throw TlsError(is_other_key ? TlsError::Cause::other_key : TlsError::Cause::no_proof, openssl_error());
  }
};

Tls::Tls(Role role, const PreSharedKey& key, bool prefers_aes) : state_(std::make_unique<State>()) {
  state_->key = {key, identity_of(key)};
  state_->ssl.reset(SSL_new(shared_context()));
  SSL* const ssl = state_->ssl.get();
  if (ssl != nullptr) {
    state_->input = BIO_new(BIO_s_mem());
    state_->output = BIO_new(BIO_s_mem());
    SSL_set_bio(ssl, state_->input, state_->output);
  }
  const char* const ciphers = prefers_aes ? "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256"
                                          : "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256";
  if (state_->input == nullptr || state_->output == nullptr || SSL_set_ciphersuites(ssl, ciphers) != 1)
    base::fail<SystemError>("cannot set up TLS: {}", openssl_error());
  SSL_set_app_data(ssl, &state_->key);
  if (role == Role::server) {
    SSL_set_accept_state(ssl);
  } else {
    SSL_set_connect_state(ssl);
    // No certificate is trusted, so a server without the key cannot present one instead.
    SSL_set_verify(ssl, SSL_VERIFY_PEER, nullptr);
  }
}

void Tls::add_input(std::span<const std::byte> bytes) {
  const int size = size_for_openssl(bytes.size());
  if (size > 0 && BIO_write(state_->input, bytes.data(), size) != size) throw std::bad_alloc();
}

std::size_t Tls::take_output(std::span<std::byte> bytes) {
  return take_from(state_->output, bytes);
}

std::size_t Tls::take_input(std::span<std::byte> bytes) {
  return take_from(state_->input, bytes);
}

bool Tls::has_input() const {
  return SSL_pending(state_->ssl.get()) > 0 || BIO_ctrl_pending(state_->input) > 0;
}

bool Tls::handshake() {
  if (state_->is_established) return true;
  if (state_->run(SSL_do_handshake) == 0) return false;
  // OpenSSL counts a pre-shared key as a session that was resumed.
  if (SSL_session_reused(state_->ssl.get()) != 1) throw TlsError(TlsError::Cause::no_proof, "it used no key");
  state_->is_established = true;
  return true;
}

std::size_t Tls::read(std::span<std::byte> bytes) {
  return state_->run([&](SSL* ssl) { return SSL_read(ssl, bytes.data(), size_for_openssl(bytes.size())); });
}

void Tls::write(std::span<const std::byte> bytes) {
  if (bytes.empty()) return;
  // AES-GCM needs a new key after 2^24.5 records (RFC 8446, section 5.5). A key costs only microseconds, so
  // it changes far earlier, and every test of a long transfer covers the change.
  constexpr std::size_t records_for_each_key = 1024;
  if (state_->records_under_key >= records_for_each_key) {
    state_->run([](SSL* ssl) { return SSL_key_update(ssl, SSL_KEY_UPDATE_NOT_REQUESTED); });
    state_->records_under_key = 0;
  }
  state_->records_under_key += bytes.size() / SSL3_RT_MAX_PLAIN_LENGTH + 1;
  while (!bytes.empty()) {
    const std::size_t count =
        state_->run([&](SSL* ssl) { return SSL_write(ssl, bytes.data(), size_for_openssl(bytes.size())); });
    // Writing needs input only if the other end has split a handshake message, which tutti never does.
    if (count == 0) throw TlsError(TlsError::Cause::altered, "an incomplete handshake message");
    bytes = bytes.subspan(count);
  }
}

std::string PreSharedKey::sign(std::string_view message) const {
  std::array<unsigned char, 32> digest{};
  if (HMAC(EVP_sha256(), bytes.data(), size_for_openssl(bytes.size()), data_of(message), message.size(),
           digest.data(), nullptr) == nullptr)
    base::fail<SystemError>("cannot compute an HMAC: {}", openssl_error());
  std::string digits;
  for (const unsigned byte : digest) digits += fmt::format("{:02x}", byte);
  return digits;
}

bool PreSharedKey::verify(std::string_view message, std::string_view signature) const {
  const std::string expected = sign(message);
  return signature.size() == expected.size() &&
         CRYPTO_memcmp(signature.data(), expected.data(), expected.size()) == 0;
}

bool PreSharedKey::available() {
  return true;
}

PreSharedKey PreSharedKey::from_random(std::string_view secret) {
  constexpr std::string_view salt = "tutti random secret";
  PreSharedKey key{.is_random = true};
  if (HMAC(EVP_sha256(), salt.data(), size_for_openssl(salt.size()), data_of(secret), secret.size(),
           reinterpret_cast<unsigned char*>(key.bytes.data()), nullptr) == nullptr)
    base::fail<SystemError>("cannot compute an HMAC: {}", openssl_error());
  return key;
}

PreSharedKey PreSharedKey::from_passphrase(std::string_view secret) {
  // Both ends must derive the same key, so the salt is a constant.
  constexpr std::string_view salt = "tutti registry";
  constexpr std::uint64_t cost = 1 << 15;
  constexpr std::uint64_t block = 8;
  constexpr std::uint64_t max_memory = 64 << 20;
  PreSharedKey key;
  const int done = EVP_PBE_scrypt(
      secret.data(), secret.size(), reinterpret_cast<const unsigned char*>(salt.data()), salt.size(), cost,
      block, 1, max_memory, reinterpret_cast<unsigned char*>(key.bytes.data()), key.bytes.size());
  if (done != 1) base::fail<SystemError>("OpenSSL cannot derive a key by scrypt: {}", openssl_error());
  return key;
}

std::string describe_tls() {
  return fmt::format("OpenSSL {}", OpenSSL_version(OPENSSL_VERSION_STRING));
}

}  // namespace tutti::net

#else

namespace tutti::net {

std::string PreSharedKey::sign(std::string_view /*message*/) const {
  throw InvalidArgument("this build has no OpenSSL");
}

bool PreSharedKey::verify(std::string_view /*message*/, std::string_view /*signature*/) const {
  return false;
}

bool PreSharedKey::available() {
  return false;
}

PreSharedKey PreSharedKey::from_passphrase(std::string_view /*secret*/) {
  throw InvalidArgument("this build has no OpenSSL");
}

PreSharedKey PreSharedKey::from_random(std::string_view secret) {
  return from_passphrase(secret);
}

std::string describe_tls() {
  return "no OpenSSL: jobs cannot use a secret, and tutti registry serves its own node only";
}

// No key can exist without OpenSSL, so nothing calls these functions.
struct Tls::State {};

Tls::Tls(Role /*role*/, const PreSharedKey& /*key*/, bool /*prefers_aes*/) {
  throw InvalidArgument("this build has no OpenSSL");
}

void Tls::add_input(std::span<const std::byte> /*bytes*/) {}

std::size_t Tls::take_output(std::span<std::byte> /*bytes*/) {
  return 0;
}

std::size_t Tls::take_input(std::span<std::byte> /*bytes*/) {
  return 0;
}

bool Tls::has_input() const {
  return false;
}

bool Tls::handshake() {
  return false;
}

std::size_t Tls::read(std::span<std::byte> /*bytes*/) {
  return 0;
}

void Tls::write(std::span<const std::byte> /*bytes*/) {}

}  // namespace tutti::net

#endif

tutti::net::Tls::~Tls() = default;
