// The last rank of a job under Open MPI waits for the file `go`, before MPI_Init or before its session.
//
// Usage: late_rank init|session
#define _DEFAULT_SOURCE
#include <stdlib.h>
#include <string.h>
#include <tutti_mpi.h>
#include <unistd.h>

int main(int argc, char* argv[]) {
  const int owns_mpi = strcmp(argv[1], "session") == 0;
  const int is_late = atoi(getenv("OMPI_COMM_WORLD_RANK")) + 1 == atoi(getenv("OMPI_COMM_WORLD_SIZE"));
  tutti_comm_t world = NULL;
  if (owns_mpi) MPI_Init(&argc, &argv);
  while (is_late && access("go", F_OK) != 0) usleep(100000);
  if (tutti_init(NULL, &world) != TUTTI_SUCCESS || tutti_finalize() != TUTTI_SUCCESS) return 1;
  return owns_mpi ? MPI_Finalize() : 0;
}
