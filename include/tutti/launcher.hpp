#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "tutti/export.hpp"
#include "tutti/types.hpp"

/// Describes the job of this process, from the environment variables of its launcher, such as mpirun, srun or
/// torchrun. A Session reads these variables by itself. Use this header if you need the rank before a Session
/// exists, or without communicating:
///
///     if (tutti::find_launcher().rank == 0) download_data();
namespace tutti {

/// The launcher of this process, and the place of the process in its job.
struct Launcher {
  enum class Kind : std::uint8_t {
    none,      ///< the process was started alone
    open_mpi,  ///< Open MPI's mpirun
    mpich,     ///< the mpiexec of MPICH or Intel MPI, or another launcher with their interface PMI
    pmix,      ///< a launcher that offers only PMIx, such as prterun
    slurm,     ///< srun, with or without --mpi
    torchrun,  ///< torchrun, or whatever else has set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT
    tutti,     ///< the option --ranks of the program tutti
  };

  Kind kind = Kind::none;
  std::string name = "none";  ///< for messages, such as "Open MPI" or "Slurm with PMIx"
  Rank rank = 0;
  std::optional<Rank> size = 1;         ///< number of processes; empty if only MPI can tell
  std::optional<Rank> local_rank = {};  ///< rank within this node; empty if unknown
  std::optional<Rank> local_size = {};  ///< number of processes on this node; empty if unknown
  /// Whether MPI_Init can connect the processes. False with TUTTI_MPI=off, or if an earlier tutti program in
  /// this rank has initialized MPI and the launcher allows that only once.
  bool offers_mpi = false;
  /// The job ID: the same on all ranks, and unique to the job. Empty if the launcher provides none. Do not
  /// print it: under `tutti --ranks` it is a secret.
  std::string job = {};
  /// The host name or address of rank 0, from MASTER_ADDR or from the launcher. Empty if unknown. Under
  /// mpirun or srun on a single node, it is "127.0.0.1" even if MASTER_ADDR is set.
  std::string master_host = {};
  std::uint16_t master_port = 0;  ///< MASTER_PORT; 0 if it is not set
  bool serves_store = false;      ///< whether torchrun serves its store at that address

  /// Whether the launcher may have started further processes.
  bool may_have_peers() const { return size != 1; }

  /// Whether the launcher says that all processes are on this node. False without a launcher.
  bool is_single_host() const { return size && local_size == size; }
};

/// Reads the environment variables of the launcher. The function does not communicate, and does not throw if
/// a variable is invalid. If launchers are nested, as in `srun torchrun`, the result describes the inner one.
TUTTI_API Launcher find_launcher();

}  // namespace tutti
