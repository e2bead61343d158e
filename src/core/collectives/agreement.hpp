#pragma once

#include <cstdint>
#include <memory>

#include "collectives/failure_detector.hpp"
#include "collectives/task_operation.hpp"

namespace tutti::collectives {

/// Returns a task that does the work of `task`, and completes only if every rank has made the same call.
///
/// Most collectives need no such help: each result depends on a message from every rank, and each message
/// carries the signature of the call. But the root of a broadcast only sends, and a leaf of a reduce never
/// hears from the other leaves. Without agreement they would return from a call that the others never made.
///
/// The ranks run a dissemination barrier beside the task, whose messages carry the signature: in round k,
/// rank r sends to r + 2^k and receives from r - 2^k. A rank starts a round only after the previous signature
/// has matched its own, so after the last round all signatures are equal. A rank that finds a difference
/// stops, and FailureDetector tells the ranks that wait for it.
///
/// The barrier starts when Task::has_checked_peers() is true. It uses the last channel, which `task` must
/// leave free. `sequence` is the number of the call in the communicator of `detector`.
std::unique_ptr<Task> with_agreement(std::unique_ptr<Task> task, FailureDetector& detector,
                                     std::uint32_t sequence);

}  // namespace tutti::collectives
