#ifndef TUTTI_MPI_H
#define TUTTI_MPI_H

/// For programs that call MPI themselves. The function is inline because the type MPI_Comm differs between
/// MPI libraries, while one libtutti_c works with all of them.
#include <mpi.h>

#include "tutti.h"

/// Like tutti_init(), but for the processes of an intracommunicator, which keep their ranks. Collective over
/// `comm`; other processes take no part. The program may keep using `comm`, or free it. To create more
/// groups, use tutti_comm_split(). Call tutti_finalize() before MPI_Finalize().
///
/// Below MPI_THREAD_MULTIPLE, operations advance only inside tutti calls, and synchronization methods that
/// need a background thread are rejected.
static inline tutti_result_t tutti_init_mpi(MPI_Comm comm, const tutti_config_t* config,
                                            tutti_comm_t* world) {
  tutti_config_t with_comm = TUTTI_CONFIG_INIT;
  int32_t handle = 0;
  int initialized = 0;
  int finalized = 0;
  if (config) with_comm = *config;
  // Without a running MPI, the conversion would end the process. tutti_init() reports that instead.
  MPI_Initialized(&initialized);
  MPI_Finalized(&finalized);
  if (initialized && !finalized) handle = MPI_Comm_c2f(comm);
  with_comm.mpi_comm = &handle;
  return tutti_init(&with_comm, world);
}

#endif
