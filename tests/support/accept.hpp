#pragma once

#include <poll.h>

#include <memory>
#include <utility>

#include "base/log.hpp"
#include "net/handshake.hpp"
#include "net/poller.hpp"
#include "net/socket.hpp"

namespace tutti {

/// Welcomes the first caller that has the credentials. Returns null if `stop` is raised before that.
inline std::unique_ptr<net::Stream> accept_one(net::Socket socket, const net::Credentials& credentials,
                                               const net::Interrupt& stop) {
  net::Listener listener(std::move(socket), credentials, base::Log(base::Level::error, "test"));
  pollfd stopped{stop.descriptor(), POLLIN, 0};
  for (net::Poller poller; poll(&stopped, 1, 0) == 0; poller.wait()) {
    for (net::Caller& caller : listener.advance(poller)) {
      listener.welcome(*caller.stream);
      return std::move(caller.stream);
    }
    poller.watch(stop.descriptor());
  }
  return nullptr;
}

}  // namespace tutti
