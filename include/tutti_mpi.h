#ifndef TUTTI_MPI_H
#define TUTTI_MPI_H

/// For programs that call MPI themselves. The functions are inline because the type MPI_Comm differs between
/// MPI libraries, while one libtutti_c works with all of them.
#include <mpi.h>

#include "tutti.h"

/// Internal to tutti: converts a communicator to the integer that the library takes.
static inline int32_t tutti_handle_of_mpi(MPI_Comm comm) {
  int initialized = 0;
  int finalized = 0;
  // Without a running MPI, the conversion would end the process. The library reports that instead.
  MPI_Initialized(&initialized);
  MPI_Finalized(&finalized);
  if (!initialized || finalized) return 0;
#if defined(MPI_ABI_VERSION) && MPI_ABI_VERSION > 0
  return MPI_Comm_toint(comm);
#else
  return MPI_Comm_c2f(comm);
#endif
}

/// Creates a communicator with the same processes and ranks as an MPI intracommunicator; see
/// tutti::from_mpi(). Collective over `comm` alone. Needs no tutti_init(). The program may keep using `comm`,
/// or free it. Free `result` with tutti_comm_free(); otherwise it ends in MPI_Finalize().
///
/// Below MPI_THREAD_MULTIPLE, operations advance only inside tutti calls, and synchronization methods that
/// need a background thread are rejected.
static inline tutti_result_t tutti_comm_from_mpi(MPI_Comm comm, tutti_comm_t* result) {
  return tutti_comm_from_mpi_handle(tutti_handle_of_mpi(comm), result);
}

/// Like tutti_init(), but for the processes of an intracommunicator, which keep their ranks. Collective over
/// `comm`; other processes take no part. The program may keep using `comm`, or free it. A process can have
/// one such session at a time. Call tutti_finalize() before MPI_Finalize().
static inline tutti_result_t tutti_init_mpi(MPI_Comm comm, const tutti_config_t* config,
                                            tutti_comm_t* world) {
  tutti_config_t with_comm = TUTTI_CONFIG_INIT;
  const int32_t handle = tutti_handle_of_mpi(comm);
  if (config) with_comm = *config;
  with_comm.mpi_comm = &handle;
  return tutti_init(&with_comm, world);
}

#endif
