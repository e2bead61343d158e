#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "base/trace.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// The ranks of one communicator in a trace.
struct TracedGroup {
  base::Trace& trace;
  std::uint64_t id;                           ///< the same on all ranks
  std::uint64_t parent_id;                    ///< of the communicator that this one was split from, or 0
  std::vector<base::TraceProcess> processes;  ///< by rank
};

/// Shortens a hash to an ID that programs in JavaScript read exactly.
constexpr std::uint64_t trace_id(std::uint64_t hash) {
  return hash >> 12U;
}

/// Returns a transport that records each message of `below`. Those that split() returns record nothing.
std::unique_ptr<Transport> make_traced_transport(std::unique_ptr<Transport> below,
                                                 std::shared_ptr<const TracedGroup> group);

}  // namespace tutti::transport
