#include "membership/presence.hpp"

#include <cerrno>
#include <list>

#include "net/poller.hpp"

namespace tutti::membership {

Presence::Presence(const std::string& common_host, const base::NetworkOptions& options)
    : listener_(
          contact_.listen(common_host.empty() ? "" : net::outside_address_towards(common_host), options)) {}

bool Presence::discard_probes() {
  bool was_probed = false;
  try {
    while (listener_.socket().try_accept()) was_probed = true;
  } catch (const SystemError&) {  // NOLINT(bugprone-empty-catch): out of descriptors; retried later
  }
  return was_probed;
}

std::vector<Liveness> Presence::probe(std::span<const net::Contact> others, Seconds timeout) const {
  struct Attempt {
    std::size_t process;
    net::Socket socket;
  };

  std::vector<Liveness> results(others.size(), Liveness::unreachable);
  std::list<Attempt> attempts;
  for (std::size_t i = 0; i < others.size(); ++i) {
    for (const net::Address& address : others[i].addresses_for(contact_)) {
      // Hosts can have the same address on a private network, such as Docker's. It would lead to this
      // one.
      if (others[i].stack != contact_.stack && net::source_address_towards(address.host) == address.host)
        continue;
      try {
        attempts.push_back({i, net::Socket::start_connect(address)});
      } catch (const Error&) {  // NOLINT(bugprone-empty-catch): it stays unreachable at this address
      }
    }
  }
  net::Poller poller;
  for (const Seconds deadline = poller.now() + timeout; !attempts.empty() && poller.now() < deadline;) {
    std::erase_if(attempts, [&](const Attempt& attempt) {
      const std::optional<int> error = attempt.socket.connect_result();
      Liveness& result = results[attempt.process];
      if (error == 0) result = Liveness::alive;
      if (error == ECONNREFUSED && result == Liveness::unreachable) result = Liveness::ended;
      return error.has_value();
    });
    std::erase_if(attempts,
                  [&](const Attempt& attempt) { return results[attempt.process] != Liveness::unreachable; });
    for (const Attempt& attempt : attempts) poller.watch(attempt.socket.descriptor(), POLLOUT);
    poller.wake_at(deadline);
    if (!attempts.empty()) poller.wait();
  }
  return results;
}

}  // namespace tutti::membership
