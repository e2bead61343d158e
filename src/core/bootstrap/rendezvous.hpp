#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "base/log.hpp"
#include "base/options.hpp"
#include "net/address_book.hpp"
#include "net/handshake.hpp"
#include "net/socket.hpp"
#include "tutti/join.hpp"

/// Forms a group without MPI: all ranks connect to rank 0, which collects everyone's address.
///
/// 1. Rank 0 listens on one of the ports of a MeetingPoint, or on a free port that it publishes in the store.
///    The key may be stale from an earlier attempt, so the other ranks poll it until they have connected and
///    authenticated.
/// 2. Each rank sends its Contact, with the local address of its connection to rank 0. Ranks on the same host
///    as rank 0 connect over loopback, so rank 0 assigns their listen address: the one that remote ranks
///    connected to, or loopback in a single-host job.
/// 3. A rank is registered while its connection is open, and a restarted rank replaces its earlier
///    registration. Rank 0 periodically reports the missing ranks. As long as its reports arrive, only rank 0
///    logs the wait.
/// 4. Rank 0 closes the rendezvous port, and sends every rank a new token. Its children in the binomial tree
///    also get the address book, and the other ranks the contact of their parent.
/// 5. These ranks call their parent's port with the new token, and get the book there (BookRelay).
///    ProcessWatch will make the same calls, so firewalls and NAT need to admit no others. A rank whose call
///    fails asks rank 0 for the book, and leaves it to the group to report the lost or unreachable parent.
/// 6. Each rank confirms the book, so rank 0 can name a rank that holds up the others. When all ranks have
///    confirmed or ended, rank 0 closes the connections, which ends the rendezvous.
///
/// So a start takes a few messages for each rank, no rank sends the book more than ceil(log2(size)) times,
/// and nothing is left that a stranger could join or read.
namespace tutti::bootstrap {

/// A rank that is about to meet the others.
struct Participant {
  Rank rank = 0;
  Rank size = 1;
  Seconds timeout{300};  ///< for the whole rendezvous
  base::NetworkOptions options = {};
  base::Log log;
  /// Whether all ranks are known to be on this host. Then not even the rendezvous port is open to others.
  bool is_single_host = false;
  /// Called several times a second while the rendezvous waits. It may throw to end the wait.
  std::function<void()> check = {};
  /// Lets the program's MPI requests advance while the rendezvous waits, and returns whether it can have any.
  std::function<bool()> advance_mpi = {};
  std::string advice = {};  ///< appended to the messages about a long wait
};

/// How often a wait for other processes calls MPI. A long message takes many round trips, and each needs a
/// call.
inline constexpr Seconds mpi_poll_interval{1e-3};

/// Meets the others through a store, of which only `put` and `get` are used. `common_host` is described in
/// JoinOptions. Collective.
///
/// Throws TimeoutError that names the missing ranks, InvalidArgument if rank 0 refuses this process or an
/// option is wrong, and SystemError.
net::AddressBook rendezvous_through_store(const Participant& participant, const Rendezvous& store,
                                          const std::string& common_host);

/// Where the processes of a job meet if they have no store.
struct MeetingPoint {
  std::string host;  ///< that of rank 0
  /// Rank 0 listens on the first of these that is free, and the others try them in turn.
  std::vector<std::uint16_t> ports;
  /// Identifies the job. Processes with different ones ignore each other. May be empty if there is one port.
  std::string job = {};
  /// Who besides the launcher can know `job`. A job that others could guess needs the default secret.
  enum class Secrecy : std::uint8_t {
    guessable,
    random,        ///< others can still wait at the ports, so the job ID serves as the secret
    private_port,  ///< the ID is random, and the launcher holds the port, so the token is enough
  } secrecy = Secrecy::guessable;
  /// Where else rank 0 may be. The ranks also try these hosts once they have failed at `host`.
  std::vector<std::string> other_hosts = {};
};

/// Meets the others at the host of rank 0. Collective. Throws as rendezvous_through_store().
net::AddressBook rendezvous_at(const Participant& participant, const MeetingPoint& point);

}  // namespace tutti::bootstrap
