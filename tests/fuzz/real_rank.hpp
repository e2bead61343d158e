#pragma once

#include <fmt/format.h>

#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "network.hpp"
#include "transport/tcp/tcp_connections.hpp"

namespace tutti::fuzz {

/// One real rank of a group that has formed. The fuzzer plays all others. The last two ranks are on another
/// host.
class RealRank {
 public:
  RealRank(Rank rank, Rank size, net::Credentials secrets)
      : credentials_(std::move(secrets)), listener_(listen_on_loopback()) {
    net::AddressBook book{
        .rank = rank, .contacts = {}, .credentials = credentials_, .listener = listen_on_loopback()};
    address_ = book.listener.local();
    // Only rank 0 listens. Calls to all others are refused.
    for (Rank each = 0; each < size; ++each) {
      book.contacts.push_back({.location = fmt::format("process {}", each),
                               .machine = {},
                               .stack = each < size - 2 ? "here" : "there",
                               .local_host = address_.host,
                               .hosts = {address_.host},
                               .port = each == 0 ? listener_.local().port : std::uint16_t{1}});
    }
    const auto connector =
        std::make_shared<transport::Connector>(std::move(book), base::NetworkOptions{}, quiet_log());
    const std::scoped_lock lock(connector->mutex());
    connections =
        std::make_shared<transport::TcpConnections>(std::make_shared<transport::ProcessWatch>(connector));
  }

  /// Calls the real rank. Returns null if it refuses.
  std::unique_ptr<net::Stream> call(Rank from, net::Purpose purpose, std::uint8_t connection = 0) const {
    return call({from, connections->rank(), connections->size(), purpose, connection});
  }

  std::unique_ptr<net::Stream> call(const net::Hello& hello) const {
    std::unique_ptr<net::Stream> stream = fuzz::call(address_, credentials_, hello);
    check(!stream || (hello.from >= 0 && hello.from < connections->size() &&
                      hello.from != connections->rank() && hello.to == connections->rank()),
          "only other ranks of the group are admitted");
    return stream;
  }

  /// Accepts the call of the real rank to rank 0. Can be called once.
  std::unique_ptr<net::Stream> answer() {
    net::Listener listener(std::move(listener_), credentials_, quiet_log());
    for (net::Poller poller;; poller.wait()) {
      std::vector<net::Caller> callers = listener.advance(poller);
      if (callers.empty()) continue;
      listener.welcome(*callers.front().stream);
      return std::move(callers.front().stream);
    }
  }

  /// Waits until the thread of the real rank has read what was sent so far.
  void settle() const {
    await_turn(address_);
    const std::scoped_lock turn_has_ended(connections->watch().connector().mutex());
  }

  /// Whether this is the number of another rank.
  bool is_peer(Rank rank) const {
    return rank >= 0 && rank < connections->size() && rank != connections->rank();
  }

  std::shared_ptr<transport::TcpConnections> connections;

 private:
  net::Credentials credentials_;
  net::Socket listener_;
  net::Address address_;
};

}  // namespace tutti::fuzz
