// Plays the other end of a Listener or of a Dial, with and without TLS. Neither may throw, and neither may
// accept an end that has not shown its half of the token, or that lacks the key. What follows an accepted
// handshake must arrive unchanged.
#include "net/handshake.hpp"

#include <sys/socket.h>

#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "network.hpp"

namespace tutti::fuzz {
namespace {

using net::Poller;
using net::Stream;
using net::Tls;

/// The bits of the setting. The first three describe the end that is tested.
enum Setting : std::uint8_t {
  dials = 1,
  has_key = 2,
  encrypts = 4,
  peer_uses_tls = 8,
  peer_has_other_key = 16
};

enum Action : std::uint8_t { send_in_stream, send_past_tls };

constexpr net::Hello hello{.from = 1, .to = 0, .size = 2};

/// A hello and its answer, as the real classes send them. Both begin with the protocol and half a token.
std::string valid_hello;
std::string valid_answer;
constexpr std::size_t proof_bytes = 8 + net::Credentials::token_size / 2;

/// The end that is tested.
class Subject {
 public:
  explicit Subject(std::uint8_t setting)
      : credentials_(credentials((setting & has_key) != 0, (setting & encrypts) != 0)) {
    net::Socket socket = listen_on_loopback();
    if ((setting & dials) != 0) {
      dial_.emplace(std::vector{socket.local()}, credentials_, hello);
      advance();
      peer.emplace(socket.accept());
    } else {
      peer.emplace(connect_to(socket.local()));
      listener_.emplace(std::move(socket), credentials_, quiet_log());
    }
  }

  void advance(Poller& poller) {
    if (accepted) return;
    if (dial_ && dial_->failures() == 0) accepted = dial_->advance(poller);
    if (!listener_) return;
    for (net::Caller& caller : listener_->advance(poller)) {
      listener_->welcome(*caller.stream);
      accepted = std::move(caller.stream);
    }
  }

  void advance() {
    Poller poller;
    advance(poller);
  }

  void advance_until(const std::function<bool()>& is_done) {
    for (Poller poller;; poller.wait()) {
      advance(poller);
      if (accepted || is_done()) return;
      peer->watch(poller);
    }
  }

  /// Returns what the subject sends next.
  std::string output() {
    std::string bytes(4096, '\0');
    std::size_t count = 0;
    const auto read = [&] { return (count = peer->read(std::as_writable_bytes(std::span(bytes)))) > 0; };
    advance_until(read);
    while (count == 0) read();
    return bytes.substr(0, count);
  }

  std::optional<Stream> peer;  ///< the end that the fuzzer controls
  std::unique_ptr<Stream> accepted;

 private:
  net::Credentials credentials_;
  std::optional<net::Dial> dial_;
  std::optional<net::Listener> listener_;
};

/// Returns the first bytes of a TLS client and those of the server that answers it.
std::pair<std::string, std::string> tls_openings() {
  const std::string client = Subject(dials | has_key).output();
  Subject server(has_key);
  server.peer->send(client);
  return {client, server.output()};
}

}  // namespace

std::vector<Input> examples() {
  isolate_network();
  valid_hello = Subject(dials).output();
  Subject listener(0);
  listener.peer->send(valid_hello);
  valid_answer = listener.output();
  std::string encrypting_hello = valid_hello;
  encrypting_hello.end()[-2] = 1;
  const Step more{send_in_stream, "what follows"};
  std::vector<Input> all;
  for (const int keys : {0, +has_key, has_key | peer_uses_tls, has_key | peer_uses_tls | encrypts,
                         has_key | peer_uses_tls | peer_has_other_key, +peer_uses_tls}) {
    const std::string& first = (keys & encrypts) != 0 ? encrypting_hello : valid_hello;
    all.push_back({static_cast<std::uint8_t>(keys), {{send_in_stream, first}, more}});
    all.push_back({static_cast<std::uint8_t>(keys | dials), {{send_in_stream, valid_answer}, more}});
  }
  if (!net::PreSharedKey::available()) return all;
  // A stranger may replay the handshake of a rank.
  const auto [client, server] = tls_openings();
  all.push_back({has_key, {{send_in_stream, client}, {send_in_stream, valid_hello}}});
  all.push_back({has_key | dials, {{send_in_stream, server}, {send_in_stream, valid_answer}}});
  return all;
}

void run(const Input& input) {
  const auto is_set = [&](Setting bit) { return (input.setting & bit) != 0; };
  const bool needs_key = is_set(has_key) && net::PreSharedKey::available();
  bool uses_tls = is_set(peer_uses_tls) && net::PreSharedKey::available();
  Subject subject(input.setting);
  Stream& peer = *subject.peer;
  if (uses_tls) {
    peer.start_tls(is_set(dials) ? Tls::Role::server : Tls::Role::client,
                   key_number(is_set(peer_has_other_key) ? 2 : 1));
    subject.advance_until([&] { return peer.handshake() || peer.end() != Stream::End::none; });
    // An end whose TLS handshake has failed may try its luck in the clear.
    uses_tls = peer.handshake();
    if (!uses_tls) peer.stop_tls();
  }
  std::string sent;
  for (const Step& step : input.steps) {
    if (uses_tls && step.action % 2 == send_past_tls) {
      ::send(peer.socket().descriptor(), step.bytes.data(), step.bytes.size(), MSG_NOSIGNAL);
    } else {
      peer.send(step.bytes);
      sent += step.bytes;
    }
    subject.advance();
  }
  end_output(peer.socket());
  subject.advance_until([&] { return is_closed(peer.socket()); });
  if (!subject.accepted) return;

  const std::string& valid = is_set(dials) ? valid_answer : valid_hello;
  check(sent.size() >= valid.size() && sent.starts_with(valid.substr(0, proof_bytes)),
        "an accepted end has shown the token");
  check(!needs_key || (uses_tls && !is_set(peer_has_other_key)), "an accepted end has the key");
  std::string rest;
  while (const auto byte = subject.accepted->take(1)) rest += *byte;
  // Without encryption, a real peer would have stopped TLS after the handshake.
  if (!uses_tls || is_set(encrypts))
    check(sent.substr(valid.size()).starts_with(rest),
          "the bytes after the handshake are those that were sent");
}

}  // namespace tutti::fuzz
