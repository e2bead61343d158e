#include "net/addresses.hpp"

#include <arpa/inet.h>
#include <fmt/ranges.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/stat.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>
#include <fstream>
#include <memory>
#include <numeric>
#include <optional>
#include <span>
#include <sstream>

#include "base/error.hpp"
#include "base/host.hpp"
#include "base/json.hpp"
#include "base/named_options.hpp"

namespace tutti::net {
namespace {

/// Of one process. Each one that does not answer costs the other ranks some seconds.
constexpr std::size_t max_addresses = 4;

/// The bytes of an IP address in network order: 4 or 16, or none if there is no address.
using IpBytes = std::vector<unsigned char>;

IpBytes ip_bytes_of(const std::string& host) {
  IpBytes bytes(sizeof(in6_addr));
  if (inet_pton(AF_INET6, host.c_str(), bytes.data()) == 1) return bytes;
  bytes.resize(inet_pton(AF_INET, host.c_str(), bytes.data()) == 1 ? sizeof(in_addr) : 0);
  return bytes;
}

IpBytes ip_bytes_of(const sockaddr* address) {
  const auto copy = [](const auto& field) {
    const auto* const first = reinterpret_cast<const unsigned char*>(&field);
    return IpBytes(first, first + sizeof field);
  };
  if (address == nullptr) return {};
  if (address->sa_family == AF_INET) return copy(reinterpret_cast<const sockaddr_in*>(address)->sin_addr);
  if (address->sa_family == AF_INET6) return copy(reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr);
  return {};
}

/// An address of a network interface.
struct InterfaceAddress {
  std::string name;
  std::string host;
  int prefix = 0;  ///< number of bits that identify the network

  /// Whether `wanted` is the name of the interface, its address, or a network with it, such as 10.0.0.0/24.
  bool matches(const std::string& wanted) const {
    if (wanted == name) return true;
    const std::size_t slash = wanted.find('/');
    const IpBytes own = ip_bytes_of(host);
    const IpBytes network = ip_bytes_of(wanted.substr(0, slash));
    std::size_t bits = own.size() * 8;
    if (slash != std::string::npos && !base::read_number(wanted.substr(slash + 1), bits)) return false;
    if (network.size() != own.size() || bits > own.size() * 8) return false;
    for (std::size_t bit = 0; bit < bits; ++bit) {
      if (((own[bit / 8] ^ network[bit / 8]) & (0x80U >> (bit % 8))) != 0) return false;
    }
    return true;
  }
};

/// Returns the addresses of all interfaces that are up, IPv4 first. Link-local IPv6 addresses are
/// omitted, since another host cannot use them without the name of its own interface.
std::vector<InterfaceAddress> interface_addresses() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) return {};
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(first, freeifaddrs);
  std::vector<InterfaceAddress> all;
  for (const ifaddrs* entry = first; entry != nullptr; entry = entry->ifa_next) {
    const IpBytes bytes = ip_bytes_of(entry->ifa_addr);
    if (bytes.empty() || (entry->ifa_flags & IFF_UP) == 0) continue;
    std::array<char, INET6_ADDRSTRLEN> host{};
    inet_ntop(entry->ifa_addr->sa_family, bytes.data(), host.data(), host.size());
    int prefix = 0;
    for (const unsigned char byte : ip_bytes_of(entry->ifa_netmask)) prefix += std::popcount(byte);
    const InterfaceAddress address{entry->ifa_name, host.data(), prefix};
    if (!address.matches("fe80::/10")) all.push_back(address);
  }
  std::stable_partition(all.begin(), all.end(),
                        [](const auto& each) { return each.host.find(':') == std::string::npos; });
  return all;
}

/// Returns the address for the first entry of TUTTI_INTERFACE that this host has.
std::string address_of_interface(const base::NetworkOptions& options) {
  const std::vector<InterfaceAddress> all = interface_addresses();
  std::istringstream list(options.interface);
  for (std::string wanted; std::getline(list, wanted, ',');) {
    const auto found = std::ranges::find_if(all, [&](const auto& each) { return each.matches(wanted); });
    if (found != all.end()) return found->host;
  }
  base::fail<InvalidArgument>(
      "{}='{}': {} has no such interface or network that is up and has an address; its networks are: {}",
      options.interface_variable, options.interface, base::host_name(), describe_networks());
}

/// Returns the addresses of this host that others may reach. The one of its name comes first, and then that
/// of the default route, which is the route to 192.0.2.1: RFC 5737 reserves that address for documentation.
std::vector<std::string> outside_addresses() {
  std::vector<std::string> hosts;
  const auto add = [&hosts](const std::string& host) {
    if (!host.empty() && !is_loopback(host) && std::ranges::count(hosts, host) == 0) hosts.push_back(host);
  };
  add(outside_address_towards(base::host_name()));
  add(outside_address_towards("192.0.2.1"));
  for (const InterfaceAddress& each : interface_addresses()) add(each.host);
  if (hosts.size() > max_addresses) hosts.resize(max_addresses);
  return hosts;
}

/// Reserves a free port of TUTTI_PORTS, or any free port without that variable.
Socket reserve_free_port(const std::string& host, const base::NetworkOptions& options) {
  // No firewall is between the processes of one host, so they leave the ports to groups that need them.
  if (options.first_port == 0 || is_loopback(host)) return Socket::reserve({host, 0}, true);
  std::string reason;
  for (unsigned port = options.first_port; port <= options.last_port; ++port) {
    try {
      return Socket::reserve({host, static_cast<std::uint16_t>(port)}, true);
    } catch (const SystemError& error) {
      reason = error.what();
    }
  }
  base::fail<SystemError>(
      "TUTTI_PORTS={}-{} has no free port on {} ({}); widen it: each rank needs one port for each of its "
      "groups, and "
      "rank 0 one more while a group forms",
      options.first_port, options.last_port, base::host_name(), reason);
}

}  // namespace

bool is_loopback(const std::string& host) {
  const InterfaceAddress address{.name = {}, .host = host};
  return host == "localhost" ||
         (!ip_bytes_of(host).empty() && (address.matches("127.0.0.0/8") || address.matches("::1")));
}

bool is_public(const std::string& host) {
  // An IPv6 address may end with the name of an interface, and may wrap an IPv4 address.
  InterfaceAddress address{.name = {}, .host = host.substr(0, host.find('%'))};
  if (address.matches("::ffff:0:0/96"))
    address.host =
        fmt::format("{}", fmt::join(std::span<const unsigned char>(ip_bytes_of(address.host)).last(4), "."));
  if (is_loopback(address.host)) return false;
  constexpr std::array private_networks{"10.0.0.0/8",     "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10",
                                        "169.254.0.0/16", "fc00::/7",      "fe80::/10"};
  return std::ranges::none_of(private_networks, [&](const char* each) { return address.matches(each); });
}

bool crosses_public_network(const std::vector<Contact>& group) {
  const auto is_elsewhere = [&](const Contact& each) { return each.stack != group.front().stack; };
  const auto has_public_address = [](const Contact& each) {
    return std::ranges::any_of(each.hosts, is_public);
  };
  return std::ranges::any_of(group, is_elsewhere) && std::ranges::any_of(group, has_public_address);
}

std::string outside_address_towards(const std::string& host) {
  const std::string address = source_address_towards(host);
  return is_loopback(address) ? "" : address;
}

std::string interface_with(const std::string& address) {
  const std::vector<InterfaceAddress> all = interface_addresses();
  const auto found = std::ranges::find(all, address, &InterfaceAddress::host);
  return found == all.end() ? "" : found->name;
}

std::string describe_networks() {
  std::vector<std::string> networks;
  for (const InterfaceAddress& each : interface_addresses()) {
    if (!is_loopback(each.host))
      networks.push_back(fmt::format("{} {}/{}", each.name, each.host, each.prefix));
  }
  return networks.empty() ? "none" : fmt::format("{}", fmt::join(networks, ", "));
}

Contact Contact::of_this_process() {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;

  struct stat network {};

  // Without /proc, the host name is the best guess.
  const bool is_known = !boot.empty() && stat("/proc/thread-self/ns/net", &network) == 0;
  return {.location = fmt::format("{}, pid {}", base::host_name(), base::process_id()),
          .machine = fmt::format("{}/{}", base::host_name(), boot),
          .stack = is_known ? fmt::format("{}/{}", boot, network.st_ino) : base::host_name(),
          .processors = base::usable_processor_mask()};
}

Socket Contact::listen(std::string host, const base::NetworkOptions& options) {
  // Two processes can bind a port at the same moment, and then only the first to listen gets it.
  constexpr int max_attempts = 8;
  for (int attempt = 1;; ++attempt) {
    Socket listener = reserve(host, options);
    try {
      listener.start_listening();
      return listener;
    } catch (const SystemError&) {
      if (attempt == max_attempts) throw;
    }
  }
}

Socket Contact::reserve(std::string host, const base::NetworkOptions& options) {
  const bool is_private = is_loopback(host);
  const bool has_interface = !is_private && !options.interface.empty();
  if (has_interface) host = address_of_interface(options);
  // A forwarded port may lead to any address of this host.
  const bool is_forwarded = !is_private && !options.address.empty();
  const bool listens_on_all = host.empty() || (is_forwarded && !has_interface);
  Socket listener = reserve_free_port(listens_on_all ? "*" : host, options);
  port = listener.local().port;
  local_host = listens_on_all ? "127.0.0.1" : host;
  hosts = is_forwarded   ? std::vector{options.address}
          : host.empty() ? outside_addresses()
                         : std::vector{host};
  std::erase_if(hosts, is_loopback);
  return listener;
}

std::vector<Address> Contact::addresses_for(const Contact& from) const {
  if (from.stack == stack) return {{local_host, port}};
  std::vector<Address> addresses;
  for (const std::string& host : hosts) addresses.emplace_back(host, port);
  return addresses;
}

std::string Contact::encode() const {
  std::vector<std::uint64_t> words(processors.begin(), processors.end());
  while (!words.empty() && words.back() == 0) words.pop_back();
  return base::Json{location, machine, stack, words, local_host, hosts, port}.dump();
}

Contact Contact::decode(const std::string& encoded) {
  try {
    const base::Json fields = base::Json::parse(encoded);
    const auto field = [&fields](std::size_t index) -> const base::Json& { return fields.at(index); };
    Contact contact{.location = field(0).get<std::string>(),
                    .machine = field(1).get<std::string>(),
                    .stack = field(2).get<std::string>(),
                    .local_host = field(4).get<std::string>(),
                    .hosts = field(5).get<std::vector<std::string>>()};
    // Numbers are read from their digits, because get() would convert any number without a check.
    bool is_valid = base::read_number(field(6).dump(), contact.port) &&
                    field(3).size() <= contact.processors.size() && contact.hosts.size() <= max_addresses;
    for (std::size_t i = 0; is_valid && i < field(3).size(); ++i)
      is_valid = base::read_number(field(3).at(i).dump(), contact.processors[i]);
    if (is_valid) return contact;
  } catch (const base::Json::Error&) {  // NOLINT(bugprone-empty-catch): reported below
  }
  throw InvalidArgument(
      "the description of a process is malformed; use the same version of tutti on all nodes");
}

}  // namespace tutti::net
