#pragma once

#include "tutti/communicator.hpp"
#include "tutti/export.hpp"

struct ompi_communicator_t;  // NOLINT(readability-identifier-naming): MPI_Comm points to it in Open MPI

/// For programs that call MPI themselves. One call gives an MPI communicator a counterpart in tutti:
///
///     tutti::Communicator row = tutti::from_mpi(row_comm);
///     row.allreduce(gradient, tutti::Op::average);
namespace tutti {

/// Returns a communicator with the same processes and ranks as an MPI intracommunicator. Collective over
/// `comm` alone, and blocking. It needs no Session, and may be used beside one. The program may keep using
/// `comm`, or free it. The result ends at the latest in MPI_Finalize, and may be destroyed after that.
///
/// The call takes about as long as the start of a session within a running MPI job, so keep the result.
/// Throws InvalidArgument if MPI is not running, if `comm` is null or an intercommunicator, or on every rank
/// if an option is invalid on any rank.
TUTTI_API Communicator from_mpi(ompi_communicator_t* comm);
/// The same for MPICH, whose MPI_Comm is an integer, and for the Fortran handle of any MPI library.
TUTTI_API Communicator from_mpi(int comm);

}  // namespace tutti
