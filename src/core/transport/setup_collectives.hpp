#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Blocking collectives on a bare transport, for what ranks must agree on before there is a communicator.
///
/// Each takes ceil(log2(size)) rounds, in which a rank sends to the rank at a distance of 1, 2, 4, … above
/// it. So all of them share the same few connections.
///
/// They throw PeerLostError if any rank is lost, and TimeoutError that names the awaited rank.
class SetupCollectives {
 public:
  /// `timeout` limits each wait; 0 means no limit. A wait also ends when `stop` returns true, and the call
  /// then returns false.
  SetupCollectives(Transport& transport, Tag tag, Seconds timeout, std::function<bool()> stop = {})
      : transport_(transport), tag_(tag), timeout_(timeout), stop_(std::move(stop)) {}

  Transport& transport() const { return transport_; }

  /// Element-wise minimum over all ranks, in place.
  bool allreduce_min(std::span<std::int64_t> values);

  /// Returns the values of all ranks.
  template <class Value>
  std::vector<Value> allgather(const Value& local) {
    std::vector<Value> all(static_cast<std::size_t>(transport_.size()), local);
    allgather_blocks(std::as_writable_bytes(std::span(all)));
    return all;
  }

  /// Returns the string that the rank `root` passes.
  std::string broadcast(std::string local, Rank root);

  // The parts of which these consist. `segment` tells messages of one round apart.
  void send(Rank peer, std::span<const std::byte> data, std::uint32_t segment = 0);
  void receive(Rank peer, std::span<std::byte> data, std::uint32_t segment = 0);
  /// Waits for all messages that were started. Cancels the rest if it fails or is stopped.
  bool wait();

  /// From now on, segments take turns among so many connections, instead of those of Transport::flows().
  void use_flows(std::uint8_t count) { flows_ = count; }

 private:
  struct Pending {
    RequestId request;
    Rank peer;
  };

  Tag tag_of(std::uint32_t segment) const {
    return {tag_.sequence, segment, tag_.channel, static_cast<std::uint8_t>(segment % flows_)};
  }

  void allgather_blocks(std::span<std::byte> all);
  void broadcast_bytes(std::span<std::byte> data, Rank root);
  /// The rank at this distance above the own one; below it if the distance is negative.
  Rank at_distance(Rank distance) const;
  bool complete_pending();

  Transport& transport_;
  Tag tag_;
  Seconds timeout_;
  std::function<bool()> stop_;
  std::uint8_t flows_ = transport_.flows().count;
  std::vector<Pending> pending_;
};

}  // namespace tutti::transport
