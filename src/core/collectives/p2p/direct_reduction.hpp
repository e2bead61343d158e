#pragma once

#include <cstdint>
#include <memory>

#include "collectives/backend_context.hpp"
#include "collectives/call.hpp"
#include "collectives/task_operation.hpp"

namespace tutti::collectives {

/// Whether a call is a large reduce_scatterv between nodes of one rank each. In a fixed order, a schedule
/// sends all contributions to the rank of their block, which overloads the link of a rank with a large block.
bool needs_balanced_owners(const Call& call, const Topology& topology);

/// Creates a task in which ranks send their contributions directly to owners, for the reductions that no
/// schedule can express: those that need balanced owners, and those with a CustomOp. Schedules may swap
/// operands, and know only elements that have a DType.
std::unique_ptr<Task> make_direct_reduction(BackendContext& communicator, const Call& call,
                                            std::uint32_t sequence);

}  // namespace tutti::collectives
