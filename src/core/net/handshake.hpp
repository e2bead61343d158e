#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/log.hpp"
#include "base/options.hpp"
#include "net/poller.hpp"
#include "net/socket.hpp"
#include "net/stream.hpp"
#include "net/tls.hpp"
#include "tutti/types.hpp"

/// Opens connections between the processes of a group, or from clients to their registry, and keeps all
/// others out.
///
/// 1. With a secret, both ends first make a TLS handshake.
/// 2. The caller sends a Hello, with the first half of the group's token.
/// 3. The listener answers with the second half. So the caller sends nothing to a process of another group
///    that happens to have the address, as the same one can belong to different hosts in a container network.
/// 4. Both continue without TLS, unless one of them has asked for encryption.
///
/// Nothing here blocks, so a stranger who stalls in the middle delays nobody.
namespace tutti::net {

/// Begins the hello and the answer. The digits change with any protocol that follows them.
inline constexpr std::string_view protocol_name = "TUTTI/08";

/// The shared secrets with which the ranks of a group authenticate.
struct Credentials {
  static constexpr std::size_t token_size = 64;

  std::string token;  ///< `token_size` letters
  std::optional<PreSharedKey> key = {};
  bool encrypts = false;  ///< whether TLS continues after the handshake
  /// Whether it also continues if an end of the connection has a public address, or if the other end
  /// encrypts.
  bool encrypts_if_public = false;
  std::string default_secret = {};  ///< the path of the default secret, if the key comes from it
  /// What the user should do if the secrets of the two ends differ.
  std::string_view advice = "set TUTTI_SECRET_FILE to the same secret for all ranks";

  /// Returns credentials with a token of 256 random bits, for processes that get it in a way that others
  /// cannot read. They have a key only if the user has asked for one. Throws InvalidArgument.
  static Credentials create(const base::NetworkOptions& options);
  /// Does the same for processes whose token anybody may learn. Unless the user has chosen otherwise, their
  /// key comes from `secret_of_launcher`, which is random, or else from the default secret.
  static Credentials create_with_secret(const base::NetworkOptions& options,
                                        std::string_view secret_of_launcher = {});
};

/// Returns `Credentials::token_size` random letters. Throws SystemError.
std::string make_token();
/// Whether make_token() could have returned this. Check a token from a peer or a store: without a secret,
/// half of it is sent to an address from the same source, where it could otherwise be a command for another
/// service.
bool is_token(std::string_view text);

enum class Purpose : std::uint8_t { rendezvous, watch, messages, trace, probe, download, status };

/// Identifies the connecting process and its purpose.
struct Hello {
  Rank from = 0;
  Rank to = 0;
  Rank size = 0;  ///< number of ranks in the group of the caller
  Purpose purpose = Purpose::rendezvous;
  std::uint8_t connection = 0;  ///< a number that tells connections with the same purpose apart
};

/// Connects to one process, and tries again after each failure until it is destroyed.
class Dial {
 public:
  /// Why the last attempt has failed.
  enum class Failure : std::uint8_t {
    none,
    silent,       ///< no answer, no route, or no such name
    refused,      ///< the host answers, but nothing listens on the port
    hung_up,      ///< something listens, but has closed the connection
    foreign,      ///< the listener is another program, or another version of tutti
    credentials,  ///< the listener has a different secret or setting
  };

  /// The addresses are tried in turn. `credentials` must outlive this object.
  Dial(std::vector<Address> addresses, const Credentials& credentials, const Hello& hello);

  /// Makes an attempt fail if a listener has not answered within this time. By default it may take forever,
  /// since a rank that is stopped or slow has not failed. Use this for ports that may belong to other
  /// programs.
  void limit_answers(Seconds limit) { answer_limit_ = limit; }

  /// Returns the connection once the listener has accepted it.
  std::unique_ptr<Stream> advance(Poller& poller);

  /// Whether the listener may have the hello already, and may have accepted it.
  bool has_greeted() const { return step_ == Step::answer; }

  /// Whether the host has acknowledged everything so far, although its process has not answered.
  bool is_acknowledged() const;

  /// Number of attempts that have failed.
  std::size_t failures() const { return failures_; }

  /// Whether each address has failed.
  bool has_tried_all() const { return failures_ >= addresses_.size(); }

  /// When the last attempt began.
  Seconds attempt_began() const { return attempt_began_; }

  Failure failure() const { return failure_; }

  /// Whether the listener of the last attempt has shown that it belongs to this job, but has another secret.
  bool has_met_own_job() const { return has_met_own_job_; }

  /// Describes the last failure, with its address. Empty if there was none.
  const std::string& problem() const { return problem_; }

 private:
  enum class Step : std::uint8_t { pause, connect, first_byte, tls, answer };

  void start(Seconds now);
  void await_connection(Seconds now);
  bool converse(Seconds now);
  std::string advice_on_other_key() const;
  void fail(Failure failure, std::string_view reason, Seconds now);

  std::vector<Address> addresses_;
  const Credentials& credentials_;
  Hello hello_;
  Step step_ = Step::pause;
  Seconds attempt_began_{0};
  Seconds step_ends_{0};  ///< for `pause` and `connect`
  std::optional<Seconds> answer_limit_;
  std::unique_ptr<Stream> stream_;
  bool is_plain_answer_ = false;  ///< whether TLS is required, but does not protect the answer
  bool has_met_own_job_ = false;
  std::size_t failures_ = 0;
  Failure failure_ = Failure::none;
  std::string problem_;
};

/// A caller that has shown the credentials. Call Listener::welcome(), or destroy it to hang up.
struct Caller {
  Hello hello;
  std::unique_ptr<Stream> stream;
};

/// Accepts the connections of a group. Callers without its credentials are logged, less and less often. They
/// can hold only a few descriptors, and only for some seconds.
class Listener {
 public:
  using OnRefusal = std::function<void(const std::string& peer, std::string_view reason)>;

  /// `socket` listens already. `credentials` must outlive this object. With `on_refusal`, each refusal goes
  /// there instead of to the log.
  Listener(Socket socket, const Credentials& credentials, base::Log log, OnRefusal on_refusal = {});

  /// Returns the callers whose hellos have arrived.
  std::vector<Caller> advance(Poller& poller);
  /// Tells a caller that its connection is accepted.
  void welcome(Stream& stream) const;
  /// Returns the socket, which still listens, for another Listener.
  Socket release() &&;

 private:
  struct Unverified {
    std::unique_ptr<Stream> stream;
    Seconds since;
    bool has_spoken = false;
    bool uses_tls = false;
  };

  void accept(Poller& poller);
  /// Returns whether nothing more is to be read from this connection.
  bool examine(Unverified& unverified, std::vector<Caller>& callers);
  void refuse(Unverified& unverified, std::string_view reason);
  void refuse_other_key(Unverified& unverified);

  Socket socket_;
  std::shared_ptr<void> closed_in_children_;
  const Credentials& credentials_;
  base::Log log_;
  OnRefusal on_refusal_;
  std::list<Unverified> unverified_;  ///< oldest first
  bool lacks_descriptors_ = false;
  Seconds paused_until_{0};  ///< no connection is accepted before, if there is no room for it
  std::uint64_t refusals_ = 0;
};

}  // namespace tutti::net
