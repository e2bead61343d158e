#include "net/handshake.hpp"

#include <sys/random.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <cstring>
#include <utility>

#include "base/error.hpp"
#include "base/fork.hpp"
#include "net/addresses.hpp"
#include "net/secret.hpp"

namespace tutti::net {
namespace {

enum class Verdict : std::uint8_t { welcome, needs_secret, has_no_secret, other_encryption, other_version };

/// What a caller asks for, or what the listener has decided.
enum class Encryption : std::uint8_t { off, on, up_to_listener };

Encryption encryption_for(const Credentials& credentials, const Socket& socket) {
  if (credentials.encrypts) return Encryption::on;
  if (!credentials.encrypts_if_public) return Encryption::off;
  const std::string here = socket.local().host;
  const std::string there = socket.remote().host;
  return here != there && (is_public(here) || is_public(there)) ? Encryption::on : Encryption::up_to_listener;
}

/// A hello or its answer, as it is sent.
struct HandshakeRecord {
  std::array<char, protocol_name.size()> protocol{};
  std::array<char, Credentials::token_size / 2> half_token{};
  Rank from = 0;
  Rank to = 0;
  Rank size = 0;
  std::uint8_t purpose = 0;
  std::uint8_t connection = 0;
  Encryption encryption = Encryption::off;
  Verdict verdict = Verdict::welcome;

  /// `half` is the half of the token to send; empty for a refusal.
  std::string encode(std::string_view half) {
    std::ranges::copy(protocol_name, protocol.begin());
    std::ranges::copy(half, half_token.begin());
    return {reinterpret_cast<const char*>(this), sizeof *this};
  }

  static std::optional<HandshakeRecord> take(Stream& stream) {
    const std::optional<std::string> bytes = stream.take(sizeof(HandshakeRecord));
    if (!bytes) return std::nullopt;
    HandshakeRecord record;
    std::memcpy(&record, bytes->data(), sizeof record);
    return record;
  }

  bool has_protocol() const { return std::ranges::equal(protocol, protocol_name); }

  /// Compares in constant time, so that an attacker cannot find the token letter by letter.
  bool has_half(std::string_view half) const {
    int difference = 0;
    for (std::size_t i = 0; i < half_token.size(); ++i) difference |= half_token[i] ^ half[i];
    return difference == 0;
  }
};

std::string_view callers_half(const Credentials& credentials) {
  return std::string_view(credentials.token).substr(0, Credentials::token_size / 2);
}

std::string_view listeners_half(const Credentials& credentials) {
  return std::string_view(credentials.token).substr(Credentials::token_size / 2);
}

/// Timeout of one connect(). The kernel's own SYN retries back off exponentially, and would notice late that
/// a partition has healed.
constexpr Seconds connect_limit{3};

/// The handshake timeout, and the maximum number of unauthenticated connections.
constexpr Seconds hello_limit{10};
constexpr std::size_t max_unknown = 128;
/// At that maximum, the oldest connection is evicted after this time. An evicted rank retries.
constexpr Seconds hello_limit_in_crowd{0.5};

}  // namespace

std::string make_token() {
  std::array<unsigned char, Credentials::token_size> bytes{};
  if (getrandom(bytes.data(), bytes.size(), 0) != static_cast<ssize_t>(bytes.size()))
    base::fail<SystemError>("cannot get random numbers: {}", base::errno_text(errno));
  std::string token;
  for (const unsigned char byte : bytes) token += static_cast<char>('a' + byte % 16);
  return token;
}

bool is_token(std::string_view text) {
  return text.size() == Credentials::token_size &&
         std::ranges::all_of(text, [](char letter) { return letter >= 'a' && letter < 'a' + 16; });
}

Credentials Credentials::create(const base::NetworkOptions& options) {
  if (options.secret_file.empty() && base::environment("TUTTI_ENCRYPT") == "on")
    return create_with_secret(options);
  if (options.secret_file.empty() || options.secret_file == no_secret) return {.token = make_token()};
  try {
    return {.token = make_token(), .key = read_secret(options.secret_file), .encrypts = options.encrypts};
  } catch (const InvalidArgument& error) {
    base::fail<InvalidArgument>("TUTTI_SECRET_FILE: {}", error.what());
  }
}

Credentials Credentials::create_with_secret(const base::NetworkOptions& options,
                                            std::string_view secret_of_launcher) {
  if (!options.secret_file.empty()) return create(options);
  const bool has_own_secret = !secret_of_launcher.empty() && PreSharedKey::available();
  const std::string path = has_own_secret ? "" : default_secret_path();
  return {.token = make_token(),
          .key = has_own_secret ? PreSharedKey::from_random(secret_of_launcher) : read_default_secret(path),
          .encrypts = base::environment("TUTTI_ENCRYPT") == "on",
          .encrypts_if_public = options.encrypts,
          .default_secret = path};
}

Dial::Dial(std::vector<Address> addresses, const Credentials& credentials, const Hello& hello)
    : addresses_(std::move(addresses)), credentials_(credentials), hello_(hello) {}

bool Dial::is_acknowledged() const {
  return step_ > Step::connect && stream_->socket().stalled_for() == Seconds(0);
}

std::unique_ptr<Stream> Dial::advance(Poller& poller) {
  const Seconds now = poller.now();
  if (step_ == Step::pause && now >= step_ends_) start(now);
  if (step_ == Step::connect) await_connection(now);
  if (step_ > Step::connect && converse(now)) return std::move(stream_);
  if (step_ > Step::connect && answer_limit_) {
    if (now >= attempt_began_ + *answer_limit_) fail(Failure::foreign, "its listener does not answer", now);
    poller.wake_at(attempt_began_ + *answer_limit_);
  }
  if (step_ <= Step::connect) poller.wake_at(step_ends_);
  if (step_ == Step::connect) poller.watch(stream_->socket().descriptor(), POLLOUT);
  if (step_ > Step::connect) stream_->watch(poller);
  return nullptr;
}

void Dial::start(Seconds now) {
  attempt_began_ = now;
  if (addresses_.empty())
    return fail(Failure::refused,
                "it has no address that other nodes can reach; set TUTTI_INTERFACE or TUTTI_ADDRESS there",
                now);
  try {
    stream_ = std::make_unique<Stream>(
        Socket::start_connect(addresses_[failures_ % addresses_.size()], failures_ / addresses_.size()));
    step_ = Step::connect;
    step_ends_ = now + connect_limit;
  } catch (const SystemError& error) {  // no descriptor is left
    fail(Failure::refused, error.what(), now);
  } catch (const Error& error) {  // a name may begin to resolve later
    fail(Failure::silent, error.what(), now);
  }
}

void Dial::await_connection(Seconds now) {
  const std::optional<int> error = stream_->socket().connect_result();
  if (!error) {
    if (now >= step_ends_) fail(Failure::silent, "no answer", now);
    return;
  }
  // A reset can arrive before this process has seen that the connection was established.
  if (*error == ECONNRESET || *error == EPIPE) return fail(Failure::hung_up, base::errno_text(*error), now);
  if (*error != 0)
    return fail(*error == ECONNREFUSED ? Failure::refused : Failure::silent, base::errno_text(*error), now);
  step_ = Step::tls;
  if (!credentials_.key) return;
  stream_->start_tls(Tls::Role::client, *credentials_.key);
  is_plain_answer_ = true;  // until the TLS handshake is complete
  step_ = Step::first_byte;
}

/// Makes the steps after the TCP connection. Returns true when the listener has accepted the hello.
bool Dial::converse(Seconds now) {
  Stream& stream = *stream_;
  stream.flush();
  // A listener without a secret refuses in the clear.
  if (const auto first = step_ == Step::first_byte ? stream.peek() : std::nullopt) {
    step_ = *first == protocol_name.front() ? Step::answer : Step::tls;
    if (step_ == Step::answer) stream.stop_tls();
  }
  if (step_ == Step::tls && stream.handshake()) {
    HandshakeRecord record{.from = hello_.from,
                           .to = hello_.to,
                           .size = hello_.size,
                           .purpose = static_cast<std::uint8_t>(hello_.purpose),
                           .connection = hello_.connection,
                           .encryption = encryption_for(credentials_, stream.socket())};
    if (record.encryption == Encryption::on) stream.keep_tls();
    stream.send(record.encode(callers_half(credentials_)));
    step_ = Step::answer;
    is_plain_answer_ = false;
  }
  const auto answer = step_ == Step::answer ? HandshakeRecord::take(stream) : std::nullopt;
  const auto refuse = [&](Failure failure, std::string_view reason) {
    fail(failure, reason, now);
    return false;
  };
  has_met_own_job_ =
      stream.end() == Stream::End::other_key || (answer && answer->verdict == Verdict::other_encryption);
  if (stream.end() == Stream::End::other_key)
    return refuse(Failure::credentials, "it has a different secret; " + advice_on_other_key());
  if (stream.end() == Stream::End::no_proof)
    return refuse(Failure::foreign,
                  "it is another program or job, and has not proved that it has the secret");
  if (stream.end() == Stream::End::corrupt)
    return refuse(Failure::hung_up, "a message was forged or altered on its way");
  if (!answer)
    return stream.end() != Stream::End::none && refuse(Failure::hung_up, "it has closed the connection");
  if (!answer->has_protocol())
    return refuse(Failure::foreign, "it is another program, or another version of tutti");
  if (answer->verdict == Verdict::needs_secret)
    return refuse(Failure::credentials, fmt::format("it requires a secret; {}", credentials_.advice));
  if (answer->verdict == Verdict::other_encryption)
    return refuse(Failure::credentials,
                  "it has a different value of TUTTI_ENCRYPT; set the same for all ranks");
  // An answer that has bypassed TLS proves nothing, whatever it says.
  if (answer->verdict == Verdict::has_no_secret || is_plain_answer_)
    return refuse(Failure::credentials,
                  fmt::format("it has no secret, but this process has one; {}", credentials_.advice));
  if (answer->verdict != Verdict::welcome || !answer->has_half(listeners_half(credentials_)))
    return refuse(Failure::hung_up, "it belongs to another group");
  if (answer->encryption == Encryption::on && credentials_.encrypts_if_public) stream.keep_tls();
  if (!stream.keeps_tls()) stream.stop_tls();
  stream.socket().prefer_bbr_on_long_link();
  return true;
}

std::string Dial::advice_on_other_key() const {
  if (credentials_.default_secret.empty()) return std::string(credentials_.advice);
  const std::string& host = addresses_[failures_ % addresses_.size()].host;
  if (is_loopback(stream_->socket().local().host))
    return "if another user has started it, choose another port; otherwise give both the same "
           "TUTTI_SECRET_FILE and HOME";
  return "if another user has started it, choose another port; if it has a TUTTI_SECRET_FILE, set that here "
         "too; otherwise copy its secret to this node: " +
         command_to_copy_secret(host, credentials_.default_secret);
}

void Dial::fail(Failure failure, std::string_view reason, Seconds now) {
  problem_ = addresses_.empty()
                 ? std::string(reason)
                 : fmt::format("{}: {}", addresses_[failures_ % addresses_.size()].text(), reason);
  failure_ = failure;
  stream_.reset();
  step_ = Step::pause;
  ++failures_;
  // Linear backoff, up to 250 ms.
  step_ends_ = now + std::min(Seconds(0.002) * static_cast<double>(failures_), Seconds(0.25));
}

Listener::Listener(Socket socket, const Credentials& credentials, base::Log log, OnRefusal on_refusal)
    : socket_(std::move(socket)),
      closed_in_children_(base::close_in_forked_children(socket_.descriptor())),
      credentials_(credentials),
      log_(std::move(log)),
      on_refusal_(std::move(on_refusal)) {}

std::vector<Caller> Listener::advance(Poller& poller) {
  std::vector<Caller> callers;
  accept(poller);
  std::erase_if(unverified_, [&](Unverified& unverified) {
    // It is read before it is judged late: this process may have been the one that was stopped.
    const bool is_late = poller.now() >= unverified.since + hello_limit;
    if ((is_late || !poller.is_quiet(unverified.stream->socket().descriptor())) &&
        examine(unverified, callers))
      return true;
    if (is_late) refuse(unverified, "it did not complete the handshake in time");
    return is_late;
  });
  for (const Unverified& unverified : unverified_) unverified.stream->watch(poller);
  if (!unverified_.empty()) poller.wake_at(unverified_.front().since + hello_limit);
  if (unverified_.size() >= max_unknown) paused_until_ = unverified_.front().since + hello_limit_in_crowd;
  if (poller.now() < paused_until_ && (unverified_.size() >= max_unknown || lacks_descriptors_))
    poller.wake_at(paused_until_);
  else
    poller.watch(socket_.descriptor());
  return callers;
}

void Listener::accept(Poller& poller) {
  const Seconds now = poller.now();
  lacks_descriptors_ = false;
  if (poller.is_quiet(socket_.descriptor())) return;
  try {
    while (unverified_.size() < max_unknown || now >= unverified_.front().since + hello_limit_in_crowd) {
      Socket accepted = socket_.try_accept();
      if (!accepted) return;
      if (unverified_.size() >= max_unknown) {
        refuse(unverified_.front(), "it did not complete the handshake in time");
        unverified_.pop_front();
      }
      unverified_.push_back({.stream = std::make_unique<Stream>(std::move(accepted)), .since = now});
    }
  } catch (const SystemError& error) {
    log_.once(base::Level::warning, "{}; raise the hard limit of open files (ulimit -Hn)", error.what());
    lacks_descriptors_ = true;
    paused_until_ = now + Seconds(0.1);
  }
}

bool Listener::examine(Unverified& unverified, std::vector<Caller>& callers) {
  Stream& stream = *unverified.stream;
  const auto refuse_with = [&](Verdict verdict, std::string_view reason) {
    stream.send(HandshakeRecord{.verdict = verdict}.encode({}));
    refuse(unverified, reason);
    return true;
  };
  if (!unverified.has_spoken) {
    const std::optional<char> first = stream.peek();
    // A connection without any data has only tested whether this host answers.
    if (!first) return stream.end() != Stream::End::none;
    unverified.has_spoken = true;
    unverified.uses_tls = *first == tls_first_byte;
    if (unverified.uses_tls && !credentials_.key)
      return refuse_with(Verdict::has_no_secret, "it uses a secret, but this process has none");
    if (unverified.uses_tls) stream.start_tls(Tls::Role::server, *credentials_.key);
  }
  stream.flush();
  const auto record = stream.handshake() ? HandshakeRecord::take(stream) : std::nullopt;
  if (!record) {
    if (stream.end() == Stream::End::other_key) refuse_other_key(unverified);
    if (stream.end() == Stream::End::no_proof)
      refuse(unverified, "it is another program or job, and has not proved that it has the secret");
    if (stream.end() == Stream::End::corrupt)
      refuse(unverified, "its handshake was forged or altered on its way");
    return stream.end() != Stream::End::none;
  }
  if (credentials_.key && !unverified.uses_tls)
    return refuse_with(Verdict::needs_secret, "it does not have the secret");
  if (!record->has_half(callers_half(credentials_))) {
    refuse(unverified, record->has_protocol() ? "it does not belong to this group"
                                              : "it is another program, or another version of tutti");
    return true;
  }
  if (!record->has_protocol()) return refuse_with(Verdict::other_version, "it is another version of tutti");
  const Encryption own = encryption_for(credentials_, stream.socket());
  if ((record->encryption == Encryption::off) != (own == Encryption::off))
    return refuse_with(Verdict::other_encryption, "it has a different value of TUTTI_ENCRYPT");
  if (record->encryption == Encryption::on || own == Encryption::on) stream.keep_tls();
  callers.push_back(
      {{record->from, record->to, record->size, static_cast<Purpose>(record->purpose), record->connection},
       std::move(unverified.stream)});
  return true;
}

void Listener::welcome(Stream& stream) const {
  stream.send(HandshakeRecord{.encryption = stream.keeps_tls() ? Encryption::on : Encryption::off}.encode(
      listeners_half(credentials_)));
  if (!stream.keeps_tls()) stream.stop_tls();
  stream.socket().prefer_bbr_on_long_link();
}

Socket Listener::release() && {
  closed_in_children_.reset();
  return std::move(socket_);
}

void Listener::refuse_other_key(Unverified& unverified) {
  if (on_refusal_) return refuse(unverified, "it has a different secret");
  log_.once(
      base::Level::warning,
      "refused a connection from {}: it has a different secret. If that process belongs to this job, it "
      "has printed what to do; start it again afterwards",
      unverified.stream->socket().peer());
}

void Listener::refuse(Unverified& unverified, std::string_view reason) {
  if (on_refusal_) return on_refusal_(unverified.stream->socket().peer(), reason);
  if (!std::has_single_bit(++refusals_)) return;
  log_(base::Level::warning, "refused a connection from {}: {}{}", unverified.stream->socket().peer(), reason,
       refusals_ == 1 ? "" : fmt::format(" ({} connections were refused so far)", refusals_));
}

}  // namespace tutti::net
