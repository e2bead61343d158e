#include "collectives/communicator/common_errors.hpp"

#include <cstdint>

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
