// A program that keeps its MPI communicators, and moves single calls to tutti. The argument selects a check.
// MPI's own collectives are the reference.
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tutti_mpi.h>

static int rank;
static int ranks;

static void require(int holds, int line) {
  if (holds) return;
  fprintf(stderr, "from_mpi.c:%d failed on rank %d; the last error is '%s'\n", line, rank,
          tutti_last_error());
  MPI_Abort(MPI_COMM_WORLD, 1);
}

#define REQUIRE(condition) require(condition, __LINE__)
#define OK(call) REQUIRE((call) == TUTTI_SUCCESS)
#define REFUSED(call, words) REQUIRE((call) == TUTTI_INVALID_ARGUMENT && strstr(tutti_last_error(), words))

enum { max_ranks = 8, long_count = 30011, capacity = max_ranks * (long_count + 2 * max_ranks) };

static int ours[capacity];
static int theirs[capacity];

static int input_at(int i) {
  return (i * 7 + 1) % 1009 * (rank + 2);
}

static void fill(void) {
  for (int i = 0; i < capacity; ++i) ours[i] = theirs[i] = input_at(i);
}

static int is_unchanged_from(int first) {
  while (first < capacity && ours[first] == input_at(first)) ++first;
  return first == capacity;
}

static int are_equal(int count) {
  return memcmp(ours, theirs, (size_t)count * sizeof *ours) == 0;
}

static void compare_sums(MPI_Comm mpi, tutti_comm_t comm) {
  int expected = 0;
  int32_t found = 0;
  MPI_Comm_rank(mpi, &expected);
  REQUIRE(tutti_comm_rank(comm, &found) == TUTTI_SUCCESS && found == expected);
  fill();
  MPI_Allreduce(MPI_IN_PLACE, theirs, long_count, MPI_INT, MPI_SUM, mpi);
  OK(tutti_allreduce(ours, ours, long_count, TUTTI_I32, TUTTI_SUM, comm, NULL));
  REQUIRE(are_equal(long_count));
}

/// Rank 0 starts a call in its row and then blocks in its column. The other ranks of the grid pass the wait
/// around, so it ends only if that rank advances its row meanwhile.
static void wait_across(tutti_comm_t row, tutti_comm_t column) {
  tutti_work_t work = NULL;
  const int waits_first = rank == 1 || rank == 2;
  OK(tutti_iallreduce(ours, ours, capacity, TUTTI_I32, TUTTI_MAX, row, NULL, &work));
  if (waits_first) OK(tutti_wait(&work));
  OK(tutti_barrier(column));
  OK(tutti_wait(&work));
}

/// Four ranks.
static void check_grid(void) {
  MPI_Comm mpi_row, mpi_column, mpi_three;
  tutti_comm_t row, column, three, part, session;
  MPI_Comm_split(MPI_COMM_WORLD, rank / 2, -rank, &mpi_row);
  MPI_Comm_split(MPI_COMM_WORLD, rank % 2, rank, &mpi_column);
  OK(tutti_comm_from_mpi(mpi_row, &row));
  OK(tutti_comm_from_mpi(mpi_column, &column));
  compare_sums(mpi_row, row);
  compare_sums(mpi_column, column);
  wait_across(row, column);
  // A session may exist beside them, and the other way round. Rank 0 takes no part here.
  MPI_Comm_split(MPI_COMM_WORLD, rank == 0 ? MPI_UNDEFINED : 0, rank, &mpi_three);
  OK(tutti_init_mpi(mpi_row, NULL, &session));
  if (rank == 0) {
    REFUSED(tutti_comm_from_mpi(mpi_three, &three), "null");
  } else {
    OK(tutti_comm_from_mpi(mpi_three, &three));
    OK(tutti_comm_split(three, 0, 0, &part));
    OK(tutti_comm_free(&three));
    compare_sums(mpi_three, part);
    OK(tutti_comm_free(&part));
  }
  compare_sums(mpi_row, session);
  OK(tutti_finalize());
  MPI_Comm_free(&mpi_row);
  OK(tutti_barrier(row));
  OK(tutti_comm_free(&row));
  MPI_Finalize();
  REQUIRE(tutti_barrier(column) != TUTTI_SUCCESS && strstr(tutti_last_error(), "finalized"));
  OK(tutti_comm_free(&column));
  REFUSED(tutti_comm_from_mpi(MPI_COMM_WORLD, &row), "finalized");
}

/// Makes the blocking call, or starts the nonblocking one and waits for it.
#define CALL(name, ...)                                  \
  do {                                                   \
    tutti_work_t work = NULL;                            \
    if (blocks)                                          \
      OK(tutti_##name(__VA_ARGS__, comm, NULL));         \
    else                                                 \
      OK(tutti_i##name(__VA_ARGS__, comm, NULL, &work)); \
    OK(tutti_wait(&work));                               \
  } while (0)

static void compare_in_place(tutti_comm_t comm, int count, int blocks) {
  MPI_Comm world = MPI_COMM_WORLD;
  const size_t n = (size_t)count;
  const int root = ranks - 1;
  const int is_root = rank == root;
  int counts[max_ranks], starts[max_ranks + 1] = {0}, pairs[max_ranks], pair_starts[max_ranks + 1] = {0};
  size_t sizes[max_ranks], pair_sizes[max_ranks];
  for (int r = 0; r < ranks; ++r) {
    sizes[r] = (size_t)(counts[r] = count + r);
    starts[r + 1] = starts[r] + counts[r];
    pair_sizes[r] = (size_t)(pairs[r] = count + r + rank);
    pair_starts[r + 1] = pair_starts[r] + pairs[r];
  }
  fill();
  MPI_Allreduce(MPI_IN_PLACE, theirs, count, MPI_INT, MPI_SUM, world);
  CALL(allreduce, MPI_IN_PLACE, ours, n, TUTTI_I32, TUTTI_SUM);
  REQUIRE(are_equal(capacity));
  // MPICH 4.0 crashes in a long MPI_Reduce in place unless the root is 0.
  MPI_Reduce(rank == 0 ? MPI_IN_PLACE : theirs, rank == 0 ? theirs : NULL, count, MPI_INT, MPI_SUM, 0, world);
  CALL(reduce, rank == 0 ? MPI_IN_PLACE : ours, rank == 0 ? ours : NULL, n, TUTTI_I32, TUTTI_SUM, 0);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Allgather(MPI_IN_PLACE, 0, MPI_INT, theirs, count, MPI_INT, world);
  CALL(allgather, MPI_IN_PLACE, ours, n, TUTTI_I32);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Allgatherv(MPI_IN_PLACE, 0, MPI_INT, theirs, counts, starts, MPI_INT, world);
  CALL(allgatherv, MPI_IN_PLACE, ours, sizes, TUTTI_I32);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Alltoall(MPI_IN_PLACE, 0, MPI_INT, theirs, count, MPI_INT, world);
  CALL(alltoall, MPI_IN_PLACE, ours, n, TUTTI_I32);
  REQUIRE(are_equal(capacity));
  MPI_Alltoallv(MPI_IN_PLACE, pairs, pair_starts, MPI_INT, theirs, pairs, pair_starts, MPI_INT, world);
  CALL(alltoallv, MPI_IN_PLACE, NULL, ours, pair_sizes, TUTTI_I32);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Gather(is_root ? MPI_IN_PLACE : theirs, count, MPI_INT, theirs, count, MPI_INT, root, world);
  CALL(gather, is_root ? MPI_IN_PLACE : ours, is_root ? ours : NULL, n, TUTTI_I32, root);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Scatter(theirs, count, MPI_INT, is_root ? MPI_IN_PLACE : theirs, count, MPI_INT, root, world);
  CALL(scatter, is_root ? ours : NULL, is_root ? MPI_IN_PLACE : ours, n, TUTTI_I32, root);
  REQUIRE(are_equal(capacity));
  fill();
  MPI_Reduce_scatter_block(MPI_IN_PLACE, theirs, count, MPI_INT, MPI_SUM, world);
  CALL(reduce_scatter, MPI_IN_PLACE, ours, n, TUTTI_I32, TUTTI_SUM);
  REQUIRE(are_equal(count) && is_unchanged_from(count));
  fill();
  MPI_Reduce_scatter(MPI_IN_PLACE, theirs, counts, MPI_INT, MPI_SUM, world);
  CALL(reduce_scatterv, MPI_IN_PLACE, ours, sizes, TUTTI_I32, TUTTI_SUM);
  REQUIRE(are_equal(counts[rank]) && is_unchanged_from(counts[rank]));
}

static void check_in_place(void) {
  tutti_comm_t comm;
  OK(tutti_comm_from_mpi(MPI_COMM_WORLD, &comm));
  for (int blocks = 0; blocks < 2; ++blocks) {
    compare_in_place(comm, 3, blocks);
    compare_in_place(comm, long_count, blocks);
  }
  const int other = (rank + 1) % ranks;
  REFUSED(tutti_allreduce(ours, MPI_IN_PLACE, 1, TUTTI_I32, TUTTI_SUM, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_allreduce(MPI_IN_PLACE, NULL, 1, TUTTI_I32, TUTTI_SUM, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_broadcast(MPI_IN_PLACE, 1, TUTTI_I32, 0, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_gather(MPI_IN_PLACE, ours, 1, TUTTI_I32, other, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_reduce(MPI_IN_PLACE, ours, 1, TUTTI_I32, TUTTI_SUM, other, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_scatter(ours, MPI_IN_PLACE, 1, TUTTI_I32, other, comm, NULL), "MPI_IN_PLACE");
  REFUSED(tutti_scatter(MPI_IN_PLACE, ours, 1, TUTTI_I32, rank, comm, NULL), "MPI_IN_PLACE");
  OK(tutti_barrier(comm));
  MPI_Finalize();
}

static int entries_of(const char* path) {
  DIR* const directory = opendir(path);
  int entries = 0;
  while (readdir(directory) != NULL) ++entries;
  closedir(directory);
  return entries;
}

/// Open MPI gives a new communicator the lowest free Fortran handle, which so counts those that exist.
static int resources(void) {
  enum { probes = 12 };

  MPI_Comm comms[probes];
  for (int i = 0; i < probes; ++i) MPI_Comm_dup(MPI_COMM_SELF, &comms[i]);
  const int last = MPI_Comm_c2f(comms[probes - 1]) & 0xffff;
  for (int i = 0; i < probes; ++i) MPI_Comm_free(&comms[i]);
  return last + entries_of("/proc/self/fd") + entries_of("/proc/self/task");
}

static void check_many(int times) {
  int at_first = 0;
  for (int i = 0; i < times; ++i) {
    tutti_comm_t comm;
    OK(tutti_comm_from_mpi(MPI_COMM_WORLD, &comm));
    // The receiver never asks for this message.
    OK(tutti_send(&i, 1, TUTTI_I32, (rank + 1) % ranks, 0, comm, NULL));
    OK(tutti_barrier(comm));
    OK(tutti_comm_free(&comm));
    if (i == 3) at_first = resources();
  }
  REQUIRE(resources() <= at_first + 8);
  MPI_Finalize();
}

int main(int argc, char* argv[]) {
  tutti_comm_t comm;
  REFUSED(tutti_comm_from_mpi(MPI_COMM_WORLD, &comm), "MPI_Init");
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  if (strcmp(argv[1], "grid") == 0)
    check_grid();
  else if (strcmp(argv[1], "in-place") == 0)
    check_in_place();
  else
    check_many(atoi(argv[1]));
  return 0;
}
