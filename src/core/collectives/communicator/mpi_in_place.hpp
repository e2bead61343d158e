#pragma once

#include <bit>
#include <cstdint>
#include <functional>
#include <memory>

#include "collectives/awaitable.hpp"
#include "collectives/call.hpp"

/// Gives MPI_IN_PLACE the meaning that it has in MPI, for calls that were ported from there. Where MPI does
/// not allow the constant, these functions throw InvalidArgument.
namespace tutti::collectives {

class CommunicatorState;

/// The constant is 1 in Open MPI and in the standard ABI, and -1 in MPICH. Neither can be an address.
inline bool is_mpi_in_place(const void* buffer) {
  const auto address = std::bit_cast<std::intptr_t>(buffer);
  return address == 1 || address == -1;
}

/// Runs a call whose input or output is MPI_IN_PLACE, by passing an ordinary call to `run`.
void run_in_place(CommunicatorState& state, Call call, const std::function<void(Call&&)>& run);

/// The same for a nonblocking call. The result of `start` may be null; see start_or_complete().
std::shared_ptr<Awaitable> start_in_place(CommunicatorState& state, Call call,
                                          const std::function<std::shared_ptr<Awaitable>(Call&&)>& start);

}  // namespace tutti::collectives
