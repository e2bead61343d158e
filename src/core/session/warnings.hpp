#pragma once

#include <functional>

#include "base/log.hpp"
#include "bootstrap/job.hpp"
#include "tutti/session.hpp"

/// Warnings about jobs that work, but silently lose a feature or much speed. Each names the cure. Only rank 0
/// calls them, and it judges the job by itself: a launcher treats all ranks alike.
namespace tutti {

/// Warns if the thread level of MPI keeps groups from using MPI.
void warn_of_lost_groups(const bootstrap::Job& job, const SessionOptions& options, const base::Log& log);

/// Returns a function that warns, once in a process, that the thread level of MPI keeps operations from
/// overlapping with computation. It is empty if they can overlap. See Runtime::on_async_call.
std::function<void()> warning_of_no_overlap(const bootstrap::Job& job, const base::Log& log);

/// Warns, once in a process, if the ranks have more threads than cores, or are bound to one core while others
/// are idle.
void warn_of_binding(const bootstrap::Job& job, int compute_threads, const base::Log& log);

/// Warns, once in a process, if a group uses TCP, directly or through MPI, although the host has an
/// RDMA device. A user who has named a network, or whose job encrypts, gets no warning.
void warn_of_idle_fabric(const bootstrap::Job& job, const NetworkInfo& network, const base::Log& log);

}  // namespace tutti
