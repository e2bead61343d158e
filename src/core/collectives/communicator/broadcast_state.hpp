#pragma once

#include <cstdint>
#include <functional>

#include "base/file.hpp"
#include "base/state.hpp"
#include "tutti/communicator.hpp"
#include "tutti/state.hpp"

namespace tutti::collectives {

/// Broadcasts a stream of `bytes` bytes in chunks. `read` produces it on `root`, and `write` consumes it on
/// every rank. Collective.
void broadcast_bytes(Communicator& world, Rank root, std::uint64_t bytes,
                     const std::function<void(const base::ByteWriter&)>& read, const base::ByteWriter& write);

/// Returns the state of `root`, which does not copy it. A rank that does not want it gets an empty one, and
/// needs no memory for it. `read` streams the root's arrays, if some are not in host memory. Collective.
State broadcast_state(Communicator& world, const State& state, Rank root, bool is_wanted = true,
                      const base::StateEncoder::ArrayReader& read = {});

}  // namespace tutti::collectives
