#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "net/addresses.hpp"
#include "net/stream.hpp"

namespace tutti::membership {

/// The result of a TCP probe of a process.
enum class Liveness : std::uint8_t {
  alive,       ///< its port is open. It may still hang, or be stopped
  ended,       ///< its host has refused the connection
  unreachable  ///< there was no answer
};

/// A port that is open for as long as this process takes part in a run. It carries no data. The kernel
/// accepts connections while the process exists and refuses them afterwards, so a roll call can tell a dead
/// process from a slow one in one round trip. A wrong answer, as from a firewall or from a later user of the
/// port, costs time or a generation, but never correctness.
class Presence {
 public:
  /// `common_host` selects the network, as in JoinOptions. Throws InvalidArgument and SystemError.
  Presence(const std::string& common_host, const base::NetworkOptions& options);

  const net::Contact& contact() const { return contact_; }

  /// Closes the connections of probes, which would otherwise fill the listen backlog. Returns whether
  /// there were any.
  bool discard_probes();

  /// Probes other processes, all at once, for at most `timeout`. Thread-safe.
  std::vector<Liveness> probe(std::span<const net::Contact> others, Seconds timeout) const;

 private:
  net::Contact contact_ = net::Contact::of_this_process();
  net::Stream listener_;  ///< a Stream, so that a forked child does not keep the port open
};

}  // namespace tutti::membership
