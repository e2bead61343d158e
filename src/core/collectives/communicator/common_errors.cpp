#include "collectives/communicator/common_errors.hpp"

#include <algorithm>
#include <cstdint>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"

namespace tutti::collectives {

Rank lowest_rank_with(Communicator& world, bool condition) {
  Rank lowest = condition ? world.rank() : world.size();
  world.allreduce(lowest, Op::min, {.name = "agreement"});
  return lowest;
}

std::string broadcast_string(Communicator& world, std::string text, Rank root) {
  std::uint64_t length = text.size();
  world.broadcast(length, root, {.name = "text length"});
  text.resize(length);
  world.broadcast(text, root, {.name = "text"});
  return text;
}

std::string difference_between_ranks(Communicator& world, const base::Settings& settings) {
  const std::string own = base::lines_of(settings);
  const std::vector<std::uint64_t> hashes =
      world.allgather_value(base::hash_string(own), {.name = "settings"});
  const auto found = std::ranges::find_if(hashes, [&](std::uint64_t hash) { return hash != hashes[0]; });
  if (found == hashes.end()) return "";
  const auto other = static_cast<Rank>(found - hashes.begin());
  const std::string reference = broadcast_string(world, own);
  const std::string theirs = broadcast_string(world, own, other);
  // The caller is about to fail. A rank that exited now could end the others before they know why.
  world.barrier();
  return base::describe_difference({fmt::format("rank {}", other), theirs}, {"rank 0", reference});
}

void agree_on_error(Communicator& world, const std::string& message, bool is_system_error) {
  const Rank first = lowest_rank_with(world, !message.empty());
  if (first == world.size()) {
    if (message.empty()) return;
    throw base::AgreedError(message);  // no peer can overrule a check of this rank
  }
  const std::string where =
      world.size() == 1 ? "" : fmt::format("rank {} of {} ({}): ", first, world.size(), base::host_name());
  base::AgreedError error(broadcast_string(world, where + message, first));
  // This is a barrier too. Without one, a rank that exits could end the others before they have the message.
  if (on_any_rank(world, world.rank() == first && is_system_error)) error.faulty_rank = first;
  throw base::AgreedError(error);
}

}  // namespace tutti::collectives
