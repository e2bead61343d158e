#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>

/// Decides which calls tutti takes over. If two ranks decided differently, the job would hang. So a decision
/// depends only on values that MPI requires to be equal on all ranks, or on which the ranks have agreed.
namespace tutti::preload {

/// The collectives that the library defines. All but a short MPI_Reduce wait for every rank in MPI too.
enum class Function : std::uint8_t { allreduce, reduce, reduce_scatter, allgather, alltoall, barrier };

inline constexpr std::array<std::string_view, 6> function_names{
    "MPI_Allreduce", "MPI_Reduce",   "MPI_Reduce_scatter(_block)",
    "MPI_Allgather", "MPI_Alltoall", "MPI_Barrier"};

/// That tutti takes a call, or else why it goes to MPI.
enum class Verdict : std::uint8_t { taken, arguments, size, network, communicator, seldom, gpu, off, failed };

inline constexpr std::array<std::string_view, 9> verdict_texts{
    "taken",
    "passed on because of their type, reduction or other arguments",
    "passed on because MPI is as fast at their size",
    "passed on because MPI is as fast between these nodes",
    "passed on because their communicator has one rank, two groups or several jobs",
    "passed on because their communicator is not used enough",
    "passed on because a rank could pass GPU memory",
    "passed on because the library is off",
    "passed on because tutti could not start"};

/// Whether tutti is faster than MPI; see docs/results.md. `bytes` is the size of the larger buffer.
constexpr Verdict verdict_on(Function function, std::size_t bytes, bool has_several_nodes) {
  // MPI lets all ranks but the root return from a shorter reduce at once, whereas tutti's ranks would wait.
  constexpr std::size_t shortest_reduce = std::size_t{256} << 10U;
  // Below these sizes, tutti's comparison of the calls costs more than it saves. Above, both libraries mostly
  // copy.
  constexpr std::size_t shortest_copy = 1024;
  constexpr std::size_t longest_copy = std::size_t{32} << 10U;
  const bool copies = function == Function::allgather || function == Function::alltoall;
  if ((bytes == 0 && function != Function::barrier) ||
      (copies && (bytes < shortest_copy || bytes > longest_copy)) ||
      (function == Function::reduce && bytes < shortest_reduce))
    return Verdict::size;
  return has_several_nodes && (copies || function == Function::barrier) ? Verdict::network : Verdict::taken;
}

/// Setting tutti up for a communicator takes as long as some thousand short calls. A process does that at the
/// first call for MPI_COMM_WORLD and for so many other communicators within its node.
inline constexpr unsigned free_setups = 2;
/// A further communicator must first have calls of this total weight.
inline constexpr std::size_t weight_of_setup = 8192;
/// Each setup holds a thread, shared memory and several of MPI's communicators, so only so many exist at a
/// time.
inline constexpr std::size_t max_setups = 16;

/// The time of a call, roughly, in that of short calls.
constexpr std::size_t weight_of(std::size_t bytes) {
  return 1 + (bytes >> 13U);
}

}  // namespace tutti::preload
