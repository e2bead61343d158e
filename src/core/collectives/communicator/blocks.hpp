#pragma once

#include <cstdint>
#include <memory>

#include "collectives/backend_context.hpp"
#include "collectives/call.hpp"
#include "collectives/task_operation.hpp"

namespace tutti::collectives {

/// Creates the task of a gather, a scatter or an alltoallv among ranks that do not all share memory. It sends
/// each block directly to the rank that needs it, without a schedule.
std::unique_ptr<Task> make_block_task(BackendContext& communicator, const Call& call, std::uint32_t sequence);

}  // namespace tutti::collectives
