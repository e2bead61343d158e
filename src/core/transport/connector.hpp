#pragma once

#include <array>
#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "base/log.hpp"
#include "base/non_copyable.hpp"
#include "base/options.hpp"
#include "base/socket.hpp"
#include "transport/handshake.hpp"
#include "transport/rendezvous.hpp"

namespace tutti::transport {

/// Opens connections between the processes of a group when they are first needed, so that a rank pays only
/// for the peers that it talks to. It has a thread of its own, since the program at the other end may be
/// computing for minutes. The thread does not call MPI, and sleeps otherwise.
///
/// Either rank of a pair may connect. If both do simultaneously, the higher rank's connection wins: it
/// rejects the incoming connection if it has already sent its own hello, and otherwise cancels its own
/// attempt.
///
/// Callers hold mutex(). The thread holds it whenever it calls a Client.
class Connector : private base::NonCopyable {
 public:
  /// Owns the connections with one purpose.
  class Client {
   public:
    virtual ~Client() = default;

    /// Whether a connection from this peer is welcome. It is not if there is one already.
    virtual bool accepts(Rank peer, std::uint8_t lane) const = 0;
    /// Takes a new connection. `has_called` tells whether this process has opened it.
    virtual void connected(Rank peer, std::uint8_t lane, std::unique_ptr<Stream> stream, bool has_called) = 0;
    /// Each address of the peer has failed once. The attempts go on.
    virtual void is_failing(Rank peer, std::uint8_t lane, Dial::Failure failure) = 0;
    /// The attempts have ended. A silent host has had the host timeout, and others a few seconds.
    virtual void unreachable(Rank peer, std::uint8_t lane, Dial::Failure failure,
                             const std::string& problem) = 0;
    /// Is called in each turn of the thread.
    virtual void serve(Poller& poller) = 0;
  };

  Connector(AddressBook book, base::NetworkOptions options, base::Log log);
  /// Do not hold mutex().
  ~Connector();

  std::recursive_mutex& mutex() const { return mutex_; }

  // These never change, and need no lock.
  Rank rank() const { return rank_; }

  Rank size() const { return static_cast<Rank>(contacts_.size()); }

  const Contact& contact(Rank peer) const { return contacts_[static_cast<std::size_t>(peer)]; }

  const base::NetworkOptions& options() const { return options_; }

  const base::Log& log() const { return log_; }

  bool encrypts() const { return credentials_.encrypts; }

  /// Whether the connections to a peer stay inside this kernel, where no packet is lost.
  bool is_local(Rank peer) const { return contact(peer).stack == contact(rank_).stack; }

  std::vector<base::Address> addresses_of(Rank peer) const {
    return contact(peer).addresses_for(contact(rank_));
  }

  /// Sets the owner of the connections with a purpose. Null ends its calls, and refuses those of others.
  void set_client(Purpose purpose, Client* client);
  /// Calls a peer after `delay`, unless it calls first. A second request can only shorten the delay.
  void connect(Purpose purpose, Rank peer, std::uint8_t lane, Seconds delay = Seconds(0));
  /// Gives up the calls to a peer.
  void cancel(Purpose purpose, Rank peer);
  /// Makes the thread take a turn soon.
  void wake() const;

 private:
  struct Call {
    Hello hello;
    Seconds begins;
    std::optional<Dial> dial = {};  ///< empty before `begins`
    Seconds last_answer{0};         ///< when the host was last known to be there
    std::optional<Seconds> refused_since = {};
    std::size_t failures = 0;  ///< those that were examined
    bool is_reported = false;  ///< whether Client::is_failing() was called
    bool is_logged = false;
    bool is_over = false;  ///< clients may end calls while the thread walks through them, so it removes them
  };

  Client* client_for(Purpose purpose) const;
  Call* find(Purpose purpose, Rank peer, std::uint8_t lane);
  void run();
  void take_turn(Poller& poller);
  void admit(Caller caller);
  void advance(Call& call, Poller& poller);
  bool has_failed(Call& call, Poller& poller);

  const Rank rank_;
  const std::vector<Contact> contacts_;
  const Credentials credentials_;
  const base::NetworkOptions options_;
  const base::Log log_;
  mutable std::recursive_mutex mutex_;
  base::Interrupt wake_;
  std::optional<Listener> listener_;  ///< empty in a group of one
  std::array<Client*, 3> clients_{};  ///< by Purpose
  std::list<Call> calls_;
  bool stops_ = false;
  std::thread thread_;
};

}  // namespace tutti::transport
