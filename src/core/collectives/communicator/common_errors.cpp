#include "collectives/communicator/common_errors.hpp"

#include <algorithm>
#include <cstdint>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"

namespace tutti::collectives {
namespace {

template <class PublicError>
[[noreturn]] void throw_agreed(const std::string& message, std::optional<Rank> faulty_rank = {}) {
  base::AgreedAs<PublicError> error(message);
  error.faulty_rank = faulty_rank;
  throw base::AgreedAs<PublicError>(error);
}

}  // namespace

ErrorKind kind_of(const std::exception& error) {
  if (dynamic_cast<const OutOfMemoryError*>(&error) != nullptr) return ErrorKind::memory;
  if (dynamic_cast<const SystemError*>(&error) != nullptr) return ErrorKind::system;
  return dynamic_cast<const DivergenceError*>(&error) != nullptr ? ErrorKind::divergence
                                                                 : ErrorKind::argument;
}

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

void agree_on_error(Communicator& world, const std::string& message, ErrorKind kind) {
  const Rank first = lowest_rank_with(world, !message.empty());
  if (first == world.size()) {
    if (message.empty()) return;
    throw base::AgreedError(message);  // no peer can overrule a check of this rank
  }
  const std::string where =
      world.size() == 1 ? "" : fmt::format("rank {} of {} ({}): ", first, world.size(), base::host_name());
  const std::string text = broadcast_string(world, where + message, first);
  // This is a barrier too. Without one, a rank that exits could end the others before they have the message.
  auto number = static_cast<std::uint8_t>(world.rank() == first ? kind : ErrorKind::argument);
  world.allreduce(number, Op::max, {.name = "agreement"});
  switch (static_cast<ErrorKind>(number)) {
    case ErrorKind::divergence: throw_agreed<DivergenceError>(text);
    case ErrorKind::system: throw_agreed<SystemError>(text, first);
    case ErrorKind::memory: throw_agreed<OutOfMemoryError>(text, first);
    default: throw_agreed<InvalidArgument>(text);
  }
}

}  // namespace tutti::collectives
