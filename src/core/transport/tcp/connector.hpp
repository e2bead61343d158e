#pragma once

#include <array>
#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "base/log.hpp"
#include "base/non_copyable.hpp"
#include "base/options.hpp"
#include "net/address_book.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"

namespace tutti::transport {

/// Opens connections between the processes of a group when they are first needed, so that a rank pays only
/// for the peers that it talks to. It has its own thread, since the program at the other end may be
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

    /// Whether a connection from this peer is welcome. It is not if one with this number exists.
    virtual bool accepts(Rank peer, std::uint8_t number) const = 0;
    /// Takes a new connection. `is_outgoing` is true if this process opened it.
    virtual void connected(Rank peer, std::uint8_t number, std::unique_ptr<net::Stream> stream,
                           bool is_outgoing) = 0;
    /// Each address of the peer has failed once. The attempts go on.
    virtual void is_failing(Rank peer, std::uint8_t number, net::Dial::Failure failure) = 0;
    /// The attempts have ended. A silent host has had the host timeout, and others a few seconds.
    virtual void unreachable(Rank peer, std::uint8_t number, net::Dial::Failure failure,
                             const std::string& problem) = 0;
    /// Called in each iteration of the event loop.
    virtual void serve(net::Poller& poller) = 0;
  };

  Connector(net::AddressBook book, base::NetworkOptions options, base::Log log);
  /// Do not hold mutex().
  ~Connector();

  std::recursive_mutex& mutex() const { return mutex_; }

  // These never change, and need no lock.
  Rank rank() const { return rank_; }

  Rank size() const { return static_cast<Rank>(contacts_.size()); }

  const net::Contact& contact(Rank peer) const { return contacts_[static_cast<std::size_t>(peer)]; }

  const base::NetworkOptions& options() const { return options_; }

  const base::Log& log() const { return log_; }

  bool encrypts() const { return credentials_.encrypts; }

  bool has_secret() const { return credentials_.key.has_value(); }

  /// Whether the connections to a peer stay inside this kernel, where no packet is lost.
  bool is_local(Rank peer) const { return contact(peer).stack == contact(rank_).stack; }

  std::vector<net::Address> addresses_of(Rank peer) const {
    return contact(peer).addresses_for(contact(rank_));
  }

  /// Sets the owner of the connections with a purpose. Null cancels outgoing ones and refuses incoming ones.
  void set_client(net::Purpose purpose, Client* client);
  /// Connects to a peer after `delay`, unless it connects first. A second request can only shorten the delay.
  void connect(net::Purpose purpose, Rank peer, std::uint8_t number, Seconds delay = Seconds(0));
  /// Stops trying to connect to a peer.
  void cancel(net::Purpose purpose, Rank peer);
  /// Wakes the event loop.
  void wake() const;

 private:
  struct Outgoing {
    net::Hello hello;
    Seconds start_time;
    std::optional<net::Dial> dial = {};  ///< empty before `start_time`
    Seconds last_answer{0};              ///< when the host was last known to be there
    std::optional<Seconds> refused_since = {};
    std::size_t failures = 0;  ///< Dial::failures() at the last check
    bool is_reported = false;  ///< whether Client::is_failing() was called
    bool is_done = false;      ///< erased later, since clients may cancel while the thread iterates
  };

  Client* client_for(net::Purpose purpose) const;
  Outgoing* find(net::Purpose purpose, Rank peer, std::uint8_t number);
  void run();
  void run_once(net::Poller& poller);
  void admit(net::Caller caller);
  void advance(Outgoing& outgoing, net::Poller& poller);
  bool has_failed(Outgoing& outgoing, net::Poller& poller);

  const Rank rank_;
  const std::vector<net::Contact> contacts_;
  const net::Credentials credentials_;
  const base::NetworkOptions options_;
  const base::Log log_;
  mutable std::recursive_mutex mutex_;
  net::Interrupt wake_;
  std::optional<net::Listener> listener_;  ///< empty in a group of one
  std::array<Client*, 3> clients_{};       ///< by Purpose
  std::list<Outgoing> outgoing_;
  std::set<std::string> silent_stacks_;  ///< Contact::stack of the hosts that a warning has named
  bool is_stopping_ = false;
  std::thread thread_;
};

}  // namespace tutti::transport
