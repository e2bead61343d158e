#include "transport/setup_collectives.hpp"

#include <algorithm>
#include <bit>

#include "base/error.hpp"
#include "base/wait.hpp"

namespace tutti::transport {

Rank SetupCollectives::at_distance(Rank distance) const {
  return (transport_.rank() + distance + transport_.size()) % transport_.size();
}

void SetupCollectives::send(Rank peer, std::span<const std::byte> data, std::uint32_t segment) {
  const Tag tag = tag_of(segment);
  pending_.push_back({transport_.send(peer, tag, nullptr, data.data(), data.size()), peer});
}

void SetupCollectives::receive(Rank peer, std::span<std::byte> data, std::uint32_t segment) {
  const Tag tag = tag_of(segment);
  pending_.push_back({transport_.receive(peer, tag, nullptr, data.data(), data.size()), peer});
}

bool SetupCollectives::wait() {
  const auto cancel = [this] {
    for (const Pending& message : pending_) transport_.cancel(message.request);
    pending_.clear();
  };
  try {
    if (complete_pending()) return true;
  } catch (...) {
    cancel();
    throw;
  }
  cancel();
  return false;
}

bool SetupCollectives::complete_pending() {
  // A rank may end as soon as it has done its part, so what it has sent before gets time to arrive.
  constexpr Seconds time_for_last_messages{0.2};
  const base::SteadyClock clock;
  const Seconds began = clock.now();
  base::Backoff backoff({.yields = 1000});
  while (true) {
    // All messages are tested, so that a late rank does not hide a lost one.
    const std::size_t before = pending_.size();
    for (auto at = pending_.begin(); at != pending_.end();)
      at = transport_.test(at->request) ? pending_.erase(at) : std::next(at);
    if (pending_.empty()) return true;
    if (pending_.size() < before) backoff.reset();
    if (stop_ && stop_()) return false;
    const Seconds waited = clock.now() - began;
    if (const auto lost = waited > time_for_last_messages ? transport_.lost_rank() : std::nullopt)
      throw PeerLostError(transport_.describe_loss(*lost));
    if (timeout_ > Seconds(0) && waited > timeout_)
      base::fail<TimeoutError>(
          "timeout after {:g} s while a group forms: {} waits for {}, which may be stopped, wait for another "
          "rank, or be "
          "behind a firewall that does not admit TUTTI_PORTS",
          timeout_.count(), transport_.describe(transport_.rank()),
          transport_.describe(pending_.front().peer));
    backoff.wait_once();
  }
}

// A dissemination barrier that carries the values. Some arrive twice, which does not change a minimum.
bool SetupCollectives::allreduce_min(std::span<std::int64_t> values) {
  std::vector<std::int64_t> theirs(values.size());
  for (Rank distance = 1; distance < transport_.size(); distance *= 2) {
    receive(at_distance(-distance), std::as_writable_bytes(std::span(theirs)));
    send(at_distance(distance), std::as_bytes(values));
    if (!wait()) return false;
    std::ranges::transform(values, theirs, values.begin(), [](auto a, auto b) { return std::min(a, b); });
  }
  return true;
}

// Bruck's algorithm. The blocks that a rank has so far are at the end of `all`, and its own one is the last.
void SetupCollectives::allgather_blocks(std::span<std::byte> all) {
  const Rank size = transport_.size();
  const auto bytes_of = [&](Rank blocks) {
    return all.size() / static_cast<std::size_t>(size) * static_cast<std::size_t>(blocks);
  };
  for (Rank distance = 1; distance < size; distance *= 2) {
    const Rank blocks = std::min(distance, size - distance);
    receive(at_distance(-distance), all.last(bytes_of(distance + blocks)).first(bytes_of(blocks)));
    send(at_distance(distance), all.last(bytes_of(blocks)));
    wait();
  }
  std::rotate(all.begin(), all.end() - static_cast<std::ptrdiff_t>(bytes_of(transport_.rank() + 1)),
              all.end());
}

// A binomial tree: in each round, the number of ranks that have the data doubles.
void SetupCollectives::broadcast_bytes(std::span<std::byte> data, Rank root) {
  const Rank place = at_distance(-root);
  const auto parent_distance = static_cast<Rank>(std::bit_floor(static_cast<std::uint32_t>(place)));
  if (place > 0) {
    receive(at_distance(-parent_distance), data);
    wait();
  }
  for (Rank distance = std::max(1, 2 * parent_distance); distance < transport_.size() - place; distance *= 2)
    send(at_distance(distance), data);
  wait();
}

std::string SetupCollectives::broadcast(std::string local, Rank root) {
  std::size_t length = local.size();
  broadcast_bytes(std::as_writable_bytes(std::span(&length, 1)), root);
  local.resize(length);
  if (length > 0) broadcast_bytes(std::as_writable_bytes(std::span(local)), root);
  return local;
}

}  // namespace tutti::transport
