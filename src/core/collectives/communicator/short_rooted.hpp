#pragma once

#include <cstdint>
#include <memory>
#include <string_view>

#include "collectives/backend_context.hpp"
#include "collectives/call.hpp"
#include "collectives/task_operation.hpp"

/// Short calls with a root, among ranks that do not all share memory. Their data travels in the messages with
/// which the ranks compare their calls, so such a call needs two messages for each rank and no others.
namespace tutti::collectives {

/// What logs and `tutti explain` call this method.
inline constexpr std::string_view short_rooted_name = "call tree";

/// Whether the method suits a call. The answer is the same on all ranks.
bool is_short_rooted(const Call& call, const Topology& topology);

/// Creates the task of a broadcast, a reduce, a gather or a scatter. The root of a reduce gathers the
/// contributions, and adds them in the order that the call asks for.
std::unique_ptr<Task> make_short_rooted_task(BackendContext& communicator, const Call& call,
                                             std::uint32_t sequence);

}  // namespace tutti::collectives
