#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/options.hpp"
#include "base/wait.hpp"
#include "net/socket.hpp"

/// Decides on which address a process accepts connections, and which one it tells the others.
namespace tutti::net {

/// Who a process is, and how the others of its group reach it.
struct Contact {
  std::string location;  ///< for messages: "node7, pid 4711"
  /// Equal for processes that may share memory. A container with its own host name counts as a machine, since
  /// containers rarely share memory.
  std::string machine;
  /// Equal for processes in the same network namespace of the same kernel, which reach each other by
  /// loopback.
  std::string stack;
  base::ProcessorMask processors{};     ///< those that the process may use
  std::string local_host = {};          ///< address for processes with the same `stack`
  std::vector<std::string> hosts = {};  ///< addresses for all others, best first; never loopback addresses
  std::uint16_t port = 0;               ///< 0 while the process does not listen

  /// Describes this process, without addresses.
  static Contact of_this_process();

  /// Opens the listening socket of this process, and sets the addresses and the port.
  ///
  /// `host` is the address to use unless TUTTI_INTERFACE names another one. A loopback address means that no
  /// other host has to connect, and then that variable is not needed. If `host` is empty, all addresses of
  /// this host are used. Throws InvalidArgument and SystemError, which name the variable to change.
  Socket listen(std::string host, const base::NetworkOptions& options);
  /// Does the same, but the port refuses connections until Socket::start_listening().
  Socket reserve(std::string host, const base::NetworkOptions& options);

  /// Returns the addresses at which the process `from` can try to reach this one.
  std::vector<Address> addresses_for(const Contact& from) const;

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Contact decode(const std::string& encoded);
};

/// Whether a host is a numeric loopback address, or "localhost". Other names are not looked up.
bool is_loopback(const std::string& host);

/// Whether packets to a host may cross the Internet. That is false for loopback, link-local and private
/// addresses (RFC 1918, RFC 6598 and RFC 4193). A name other than "localhost" counts as public, because it is
/// not looked up, so that all ranks get the same answer.
bool is_public(const std::string& host);

/// Whether the processes of a group span several hosts, and one of them has a public address.
bool crosses_public_network(const std::vector<Contact>& group);

/// Returns the address of this host from which it reaches another one. Empty if the name does not resolve, if
/// there is no route, or if the route stays on loopback, as it does for a host's own name on Debian.
std::string outside_address_towards(const std::string& host);

/// Returns the name of the interface of this host that has an address, or "" if none has.
std::string interface_with(const std::string& address);

/// Lists the non-loopback network interfaces of this host, such as "eth0 10.0.0.5/24, docker0 172.17.0.1/16".
std::string describe_networks();

}  // namespace tutti::net
