#pragma once

#include <functional>

#include "transport/mpi/mpi_call.hpp"

/// Closes the channels of the jobs of this process.
///
/// MPI requires that all messages are received before their communicator is freed, including unexpected ones
/// such as the notice that a communicator was destroyed. But a job ends without a collective call. So each
/// rank tells the others later, in a nonblocking collective, how many messages it has sent them, and frees
/// the channels once it has received its own. MPI_Finalize completes what is left. All functions are
/// thread-safe.
namespace tutti::transport {

struct Closing;

/// Registers the channels of a new job. `end_job` is called if the program finalizes MPI while the job
/// exists. MPI still works during that call, which must call note_end().
Closing& close_later(SessionLinks links, std::function<void()> end_job);

/// Tells that the job has ended, and invalidates `closing`. If it has lost a rank, its channels are never
/// freed, since MPI may still access the buffers of messages for that rank.
void note_end(Closing& closing, bool has_lost_rank, bool has_several_nodes);

/// Continues to close the channels that nothing uses any more. It never waits for another rank.
void close_unused_channels();

}  // namespace tutti::transport
