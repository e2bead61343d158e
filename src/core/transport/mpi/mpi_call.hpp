#pragma once

// The only header that includes mpi.h. The files that include it are compiled once for each MPI library.
// They call the blocking collectives that bridges/preload defines by their PMPI_ names, and so bypass it.
#define OMPI_SKIP_MPICXX 1
#define MPICH_SKIP_MPICXX 1
#include <mpi.h>

// Declares the functions of Open MPI that are not in the MPI standard.
#if defined(OPEN_MPI) && __has_include(<mpi-ext.h>)
#include <mpi-ext.h>
#endif

#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "transport/mpi/mpi_collectives.hpp"
#include "transport/tcp/process_watch.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// The message of the MPI library for an error code.
std::string mpi_error_text(int code);

/// Throws Error if `code`, the result of the MPI function `call`, is not MPI_SUCCESS.
void mpi_check(int code, std::string_view call);

/// Whether MPI is finalized. Communicators may outlive the session.
bool is_finalized();

/// Returns the host and the process ID of every rank as text. Collective.
std::vector<std::string> gather_locations(MPI_Comm comm, Rank size);

/// Returns the rank in `all` of each rank of `comm`.
std::vector<Rank> ranks_in_world(MPI_Comm comm, Rank size, MPI_Comm all);

/// Memory that MPI may still access; see Transport::keep_alive().
using Parked = std::vector<std::shared_ptr<const void>>;

/// Keeps memory allocated until MPI_Finalize, as an attribute of MPI_COMM_SELF. MPI_Finalize deletes these
/// attributes first of all.
void keep_until_finalize(Parked parked) noexcept;

class ControlChannel;
class MessageChannel;

/// Connections between processes that all communicators of a session use.
struct SessionLinks {
  std::shared_ptr<ControlChannel> control;
  std::shared_ptr<MessageChannel> messages;
  std::shared_ptr<ProcessWatch> watch;  ///< null with one rank, or if the hosts cannot connect by TCP
};

/// Creates a transport over `comm`, and takes ownership of it. Collective. `identity` is a number that is the
/// same on all ranks and unique to this communicator.
std::unique_ptr<Transport> make_mpi_transport(MPI_Comm comm, std::uint64_t identity, SessionLinks links);

/// Creates a transport for some ranks of `world`, in the order of `ranks`; see Job::make_group_transport().
std::unique_ptr<Transport> make_mpi_transport(MPI_Comm world, const std::vector<Rank>& ranks,
                                              std::uint64_t identity, const SessionLinks& links);

/// Creates an interface to MPI's collectives on `comm`. The caller keeps ownership of `comm`.
std::unique_ptr<MpiCollectives> make_mpi_collectives(MPI_Comm comm);

}  // namespace tutti::transport
