// A program with its own MPI. Rank 0 stays outside. The others form groups of two, in reverse order, and each
// group has a session of its own.
#include <stdio.h>
#include <string.h>
#include <tutti_mpi.h>

static int failures = 0;

static void expect(int holds, int line) {
  if (holds) return;
  fprintf(stderr, "own_mpi.c:%d failed; the last error is '%s'\n", line, tutti_last_error());
  ++failures;
}

#define EXPECT(condition) expect(condition, __LINE__)

static void use_pair(MPI_Comm pair, int32_t own) {
  const int32_t other = own % 2 == 1 ? own + 1 : own - 1;
  const char* const algorithms[] = {NULL, "ring", "mpi"};
  tutti_call_t options = TUTTI_CALL_INIT;
  tutti_comm_t world, part;
  int32_t rank, value;
  EXPECT(tutti_init_mpi(pair, NULL, &world) == TUTTI_SUCCESS);
  MPI_Comm_free(&pair);
  EXPECT(tutti_comm_rank(world, &rank) == TUTTI_SUCCESS && rank == own % 2);
  for (int i = 0; i < 3; ++i) {
    options.algorithm = algorithms[i];
    EXPECT(tutti_allreduce(&own, &value, 1, TUTTI_I32, TUTTI_SUM, world, &options) == TUTTI_SUCCESS);
    EXPECT(value == own + other);
  }
  // Messages and failure reports are addressed by the ranks of the session, which this split reverses again.
  EXPECT(tutti_comm_split(world, 0, -rank, &part) == TUTTI_SUCCESS);
  EXPECT(tutti_send(&own, 1, TUTTI_I32, rank, 0, part, NULL) == TUTTI_SUCCESS);
  EXPECT(tutti_recv(&value, 1, TUTTI_I32, rank, 0, part, NULL) == TUTTI_SUCCESS && value == other);
  EXPECT(tutti_barrier(world) == TUTTI_SUCCESS);
  if (rank == 0) EXPECT(tutti_comm_abort(part, "a test") == TUTTI_SUCCESS);
  EXPECT(tutti_barrier(part) == TUTTI_PEER_LOST && strstr(tutti_last_error(), "aborted"));
  EXPECT(tutti_barrier(world) == TUTTI_SUCCESS);
  EXPECT(tutti_finalize() == TUTTI_SUCCESS);
}

int main(int argc, char* argv[]) {
  tutti_comm_t world;
  MPI_Comm pair;
  int own;
  EXPECT(tutti_init_mpi(MPI_COMM_WORLD, NULL, &world) == TUTTI_INVALID_ARGUMENT);
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &own);
  MPI_Comm_split(MPI_COMM_WORLD, own == 0 ? MPI_UNDEFINED : (own + 1) / 2, -own, &pair);
  if (own == 0)
    EXPECT(tutti_init_mpi(pair, NULL, &world) == TUTTI_INVALID_ARGUMENT);
  else
    use_pair(pair, own);
  EXPECT(tutti_init_mpi(MPI_COMM_WORLD, NULL, &world) == TUTTI_SUCCESS);
  EXPECT(tutti_barrier(world) == TUTTI_SUCCESS && tutti_finalize() == TUTTI_SUCCESS);
  MPI_Finalize();
  EXPECT(tutti_init_mpi(MPI_COMM_WORLD, NULL, &world) == TUTTI_INVALID_ARGUMENT);
  return failures;
}
