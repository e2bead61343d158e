#include "tutti/messages.hpp"

#include <cmath>
#include <string>

#include "base/error.hpp"
#include "collectives/communicator_state.hpp"

namespace tutti {
namespace {

/// Checks the arguments of a message, and returns its title for errors. `title` ends where the other rank
/// must be named: "send of 8 bytes with tag 0 to ".
std::string checked_title(collectives::CommunicatorState& state, std::string title,
                          std::span<const std::byte> data, std::optional<Rank> peer,
                          std::optional<double> timeout) {
  base::require(!peer || (*peer >= 0 && *peer < state.size()),
                "{}rank {}, which is not a rank of this communicator (0 to {})", title, peer.value_or(0),
                state.size() - 1);
  title += peer ? state.transport().describe(*peer) : "any rank";
  state.check_open(title);
  base::require(data.empty() || data.data() != nullptr, "{}: the buffer is a null pointer", title);
  base::require(data.size() <= collectives::max_elements, "{}: that does not fit in memory", title);
  base::require(!state.is_device_memory(data), "{}: the buffer is in GPU memory; copy it to host memory",
                title);
  base::require(!timeout || (*timeout >= 0 && std::isfinite(*timeout)),
                "{}: the time limit is {} s; expected a positive number, or 0 for no limit", title,
                timeout.value_or(0));
  return title;
}

}  // namespace

Work send(Communicator& group, std::span<const std::byte> data, Rank to, std::uint32_t tag,
          std::optional<double> timeout) {
  collectives::CommunicatorState& state = group.state();
  const std::string title = checked_title(
      state, fmt::format("send of {} bytes with tag {} to ", data.size(), tag), data, to, timeout);
  return Work(state.mailbox().send(title, data, to, tag, timeout ? Seconds(*timeout) : state.timeout()));
}

Work receive(Communicator& group, std::span<std::byte> data, std::optional<Rank> from, std::uint32_t tag,
             Rank* source, std::optional<double> timeout, std::size_t* size) {
  collectives::CommunicatorState& state = group.state();
  const std::string title = checked_title(
      state, fmt::format("receive of {} bytes with tag {} from ", data.size(), tag), data, from, timeout);
  return Work(state.mailbox().receive(title, data, from, tag, {source, size},
                                      timeout ? Seconds(*timeout) : state.timeout()));
}

}  // namespace tutti
