#pragma once

#include <cstdint>
#include <string>

#include "base/clock.hpp"
#include "tutti/communicator.hpp"

namespace tutti::bench {

/// Collective. Measures the phases of an allreduce of `count` fp32 numbers between the ranks of one node:
/// arrive, copy, add and collect. The buffers are in private memory. Returns a table as text.
///
/// The phases are carried out one after the other, with a barrier between them. Each is compared with a loop
/// that only copies the same bytes between the same memory. Times are those of durations_of().
std::string describe_phases(Communicator& world, const base::Clock& clock, std::size_t count);

}  // namespace tutti::bench
