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
  alive,        ///< the process has proved its identity; its training thread may still hang
  mute,         ///< the connection is accepted but not answered, as by a suspended process
  refused,      ///< the port is closed or has another owner; a firewall can also cause this
  ended,        ///< refused on this node, so the process has certainly ended
  unreachable,  ///< there was no answer
};

/// Classifies a failed probe by whether any address of the process has accepted or refused the connection.
Liveness liveness_without_proof(bool is_accepted, bool was_refused, bool is_on_this_host);

/// Whether a process has answered the last attempt, but with another protocol or handshake setting.
bool has_met_other_handshake(const net::Dial& dial);

/// What the last probe of a process has found.
struct Finding {
  Liveness liveness = Liveness::unknown;
  Seconds duration{0};               ///< from the connection attempt to the proof
  std::string host = {};             ///< the address that reached the process; empty if none is known
  bool has_other_handshake = false;  ///< whether the process uses another version or handshake setting
};

/// Returns the addresses at which the process `from` may reach the control port of `process`.
std::vector<net::Address> control_addresses(const Entry& process, const net::Contact& from);

/// The network endpoint of a process outside of any communicator. Its *control port* answers liveness probes,
/// serves the model to newcomers (Uploads), and reports the Activity to `tutti status`. The class also probes
/// other processes, and reserves the *group port* on which the next generation will connect. A background
/// thread does all I/O, so only the await functions block. Thread-safe.
///
/// A probe is the handshake of net::Dial, with the random name of the probed process as the token, and under
/// TLS if the run has a secret. So a proxy, or a later process on the same port, is never mistaken for the
/// probed process.
///
/// Each port consists of two sockets. One listens on loopback. The other is only reserved until open_for()
/// sees a process on another node, so a run on a single node cannot be reached from outside, although its
/// addresses are in the store from the start. With a secret, both sockets listen at once. Otherwise an
/// attacker with write access to the store could hide a newcomer from the ranks, and the newcomer would
/// conclude from their closed ports that they have ended.
class ControlEndpoint : private base::NonCopyable {
 public:
  /// `common_host` selects the network, as in JoinOptions. Throws InvalidArgument and SystemError.
  ControlEndpoint(std::string common_host, base::NetworkOptions options, net::Credentials credentials,
                  base::Log log);
  ~ControlEndpoint();

  const net::Credentials& credentials() const { return credentials_; }

  const std::string& name() const { return credentials_.token; }

  Uploads& uploads() { return uploads_; }

  SharedActivity& activity() { return activity_; }

  /// Returns an entry with the name and the addresses of this process.
  Entry entry() const;
  /// Accepts connections from other nodes from now on, if `other` runs on another node. Throws SystemError.
  void open_for(const Entry& other);
  /// Moves to new ports if the local address that leads to the common host has changed. Without a common
  /// host, the ports move only if `all_networks` is set and any network interface has changed. Throws
  /// SystemError.
  void follow_address(bool all_networks);
  /// Closes all ports permanently, so that other processes consider this process ended.
  void close();

  /// Opens a group port for the next generation, unless the last one is still unused. entry() then contains
  /// its port numbers. Throws SystemError.
  void prepare_group_port();
  /// Returns the loopback or the outside socket of the group port, and closes the other socket.
  net::Socket take_group_port(bool loopback);

  /// Starts a probe of each process, unless a probe of that process is under way or has ended less than
  /// `max_age` ago. With `has_news`, a probe always starts, and makes the probed process read the store at
  /// once.
  void probe(std::span<const Entry> processes, Seconds max_age, bool has_news = false);
  /// Forgets the finding about a process, and starts a new probe.
  void probe_again(const Entry& process);
  Finding finding(const std::string& name) const;
  /// Discards the results of all probes. The working addresses of live processes are kept.
  void forget();
  /// Returns the addresses of the control port of a process. An address that has worked comes first.
  std::vector<net::Address> addresses_of(const Entry& process) const;

  /// Counts the events that a waiting thread has already seen.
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
    std::list<std::pair<std::string, net::Dial>> dials = {};  ///< one per address, during a probe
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
  const Seconds patience_;  ///< the time after which an unanswered probe has a result
  const net::Interrupt interrupt_;
  Uploads uploads_;
  SharedActivity activity_;

  mutable std::mutex mutex_;  ///< guards the members below
  std::string route_;         ///< the address that leads to the common host; may be empty
  std::string networks_;      ///< the networks of this node when the ports were bound
  net::Contact contact_ = net::Contact::of_this_process();
  Port control_;  ///< the control port's sockets that do not listen yet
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
