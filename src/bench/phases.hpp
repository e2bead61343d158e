#pragma once

#include <cstdint>
#include <string>

#include "base/clock.hpp"
#include "tutti/communicator.hpp"

namespace tutti::bench {

/// Collective. Times each phase of an allreduce of `count` fp32 numbers on one node, and returns a table as
/// text. Input and output are ordinary memory of each process.
///
/// The phases are waiting for all ranks ("arrive"), copying the input to shared memory ("copy"), summing
/// ("add"), and copying the sums of other ranks ("collect"). They run with barriers between them. Each is
/// compared with a loop that only copies the same bytes between the same buffers.
std::string describe_phases(Communicator& world, const base::Clock& clock, std::size_t count);

}  // namespace tutti::bench
