#pragma once

#include <condition_variable>
#include <cstdint>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include "base/non_copyable.hpp"
#include "membership/activity.hpp"
#include "membership/download.hpp"
#include "membership/roll_call.hpp"
#include "net/addresses.hpp"
#include "net/handshake.hpp"

namespace tutti::membership {

/// The result of a probe.
enum class Liveness : std::uint8_t {
  unknown,      ///< the first probe is still under way
  alive,        ///< the process has proved who it is. Its training thread may still hang
  mute,         ///< something accepts the connection, but does not answer, as for a stopped process
  refused,      ///< the port is closed or belongs to somebody else; a router may say that of a live process
  ended,        ///< likewise, but the process is on this host, so there is no doubt
  unreachable,  ///< there was no answer
};

/// Judges a process that has not proved who it is, by whether any of its addresses has accepted the
/// connection or refused it.
Liveness liveness_without_proof(bool is_accepted, bool was_refused, bool is_on_this_host);

/// What the last probe of a process has found.
struct Finding {
  Liveness liveness = Liveness::unknown;
  Seconds duration{0};               ///< from the connection attempt to the proof
  std::string host = {};             ///< the address that has led to the process; empty if none is known
  bool has_other_handshake = false;  ///< whether the listener on its port has another version or setting
};

/// Returns the addresses at which the process `from` can try the presence port of another one.
std::vector<net::Address> presence_addresses(const Entry& process, const net::Contact& from);

/// Proves to other processes that this one is alive, and probes theirs. It also holds the port of the next
/// generation, serves Uploads, and reports the Activity. A thread of its own does all that, so no call
/// blocks. Thread-safe.
///
/// A probe is the handshake of net::Dial with the name of a process as the token, under TLS if there is a
/// secret. So a successor on the same port, or a proxy, is never taken for that process.
///
/// Each port consists of two sockets. One listens on loopback. The other is only reserved until open(), so a
/// run on one host cannot be reached from others, although its addresses are in the store from the start.
/// With a secret, both listen at once. Otherwise a writer could hide a newcomer from the ranks, and the
/// newcomer would take their closed ports for the end of the run.
class Presence : private base::NonCopyable {
 public:
  /// `common_host` selects the network, as in JoinOptions. Throws InvalidArgument and SystemError.
  Presence(std::string common_host, base::NetworkOptions options, base::Log log);
  ~Presence();

  const net::Credentials& credentials() const { return credentials_; }

  const std::string& name() const { return credentials_.token; }

  Uploads& uploads() { return uploads_; }

  SharedActivity& activity() { return activity_; }

  /// Returns an entry with the name and the addresses of this process.
  Entry entry() const;
  /// Lets other hosts connect from now on, if `other` is on one. Throws SystemError.
  void open_for(const Entry& other);
  /// Moves to new ports if the address that leads to the common host has changed. If there is no such host,
  /// `all_networks` makes any change of an interface count. Throws SystemError.
  void follow_address(bool all_networks);
  /// Closes all ports for good, so that the others take this process for ended.
  void close();

  /// Opens a port for the next generation, unless one is still unused. entry() then has its numbers. Throws
  /// SystemError.
  void prepare_group_port();
  /// Returns one socket of that port, and closes the other.
  net::Socket take_group_port(bool loopback);

  /// Starts a probe of each process, unless one is under way or has ended less than `max_age` ago. With
  /// `has_news`, the probe makes the other process read the store at once.
  void probe(std::span<const Entry> processes, Seconds max_age, bool has_news = false);
  /// Forgets the finding about a process, and starts a new probe.
  void probe_again(const Entry& process);
  Finding finding(const std::string& name) const;
  /// Forgets which processes were alive.
  void forget();
  /// Returns the addresses of a process's presence port, best first.
  std::vector<net::Address> addresses_of(const Entry& process) const;

  /// Events that a thread has already seen.
  struct Seen {
    std::uint64_t findings = 0;
    std::uint64_t news = 0;
  };

  /// Waits until a finding has changed, or at most for `limit`.
  void await_finding(Seen& seen, Seconds limit);
  /// Waits for a probe with news or for wake(), or at most for `limit`.
  void await_news(Seen& seen, Seconds limit);
  void wake();

 private:
  /// The sockets are Streams, so that a forked child does not keep them open.
  struct Port {
    std::unique_ptr<net::Stream> outside = {};
    std::unique_ptr<net::Stream> loopback = {};
    PortNumbers numbers = {};
  };

  struct Target {
    Entry entry;
    net::Credentials credentials = {};
    Finding finding = {};
    std::list<std::pair<std::string, net::Dial>> dials = {};  ///< by host; empty unless a probe is under way
    Seconds began{0};
    std::optional<Seconds> ended = {};
    bool was_refused = false;  ///< at any address, in the probe under way
  };

  Port make_port(net::Contact& contact) const;
  void bind();
  void listen_on(std::unique_ptr<net::Stream>& socket);
  std::vector<net::Address> all_addresses_of(const Entry& process) const;
  void start(Target& target, bool has_news);
  void advance(Target& target, net::Poller& poller);
  void report(Target& target, Liveness liveness);
  void run();
  void run_once(net::Poller& poller);

  const std::string common_host_;
  const base::NetworkOptions options_;
  const base::Log log_;
  const net::Credentials credentials_;
  const Seconds patience_;  ///< after which a probe without an answer has a result
  const net::Interrupt interrupt_;
  Uploads uploads_;
  SharedActivity activity_;

  mutable std::mutex mutex_;  ///< guards the members below
  std::string route_;         ///< the address that leads to the common host; may be empty
  std::string networks_;      ///< of this host, when the ports were bound
  net::Contact contact_ = net::Contact::of_this_process();
  Port presence_;  ///< has the sockets that do not listen yet
  Port group_;
  std::list<net::Listener> listeners_;
  std::map<std::string, Target> targets_;
  Seen events_;
  bool is_open_;
  bool is_closed_ = false;
  std::condition_variable has_event_;
  std::thread thread_;
};

}  // namespace tutti::membership
