// A program that knows nothing of tutti. It compares each collective with its PMPI form, which the preloaded
// library cannot take. The argument selects a check.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <mpi.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

static int rank;
static int ranks;

static void require(int holds, int line) {
  if (holds) return;
  fprintf(stderr, "unchanged.c:%d failed on rank %d\n", line, rank);
  MPI_Abort(MPI_COMM_WORLD, 1);
}

#define REQUIRE(condition) require(condition, __LINE__)

enum { max_ranks = 8, long_count = 70001, capacity = max_ranks * (long_count + max_ranks) };

static int in[capacity];
static int ours[capacity];
static int theirs[capacity];

static void fill(int count) {
  for (int i = 0; i < count; ++i) in[i] = ours[i] = theirs[i] = (i * 7 + 1) % 101 * (rank + 2) - 150;
}

static int are_equal(int count) {
  return memcmp(ours, theirs, (size_t)count * sizeof *ours) == 0;
}

static void compare_types(void) {
  MPI_Datatype types[] = {MPI_INT,     MPI_UNSIGNED, MPI_LONG,  MPI_LONG_LONG, MPI_INT64_T, MPI_UINT32_T,
                          MPI_INT32_T, MPI_UINT64_T, MPI_SHORT, MPI_FLOAT,     MPI_DOUBLE};
  MPI_Op ops[] = {MPI_SUM, MPI_PROD, MPI_MIN, MPI_MAX, MPI_BAND, MPI_BOR, MPI_BXOR, MPI_LOR};
  for (size_t t = 0; t < sizeof types / sizeof *types; ++t) {
    const int is_floating = types[t] == MPI_FLOAT || types[t] == MPI_DOUBLE;
    for (size_t o = 0; o < (is_floating ? 4 : sizeof ops / sizeof *ops); ++o) {
      float floats[3] = {1.5F, -2, (float)rank + 1};
      double doubles[3] = {1.5, -2, rank + 1};
      const void* const input = types[t] == MPI_FLOAT ? (void*)floats : is_floating ? (void*)doubles : in;
      // MPICH 4.0 and Open MPI 4.1 compare some unsigned types as signed, so the highest bit stays clear.
      fill(8);
      if (types[t] != MPI_INT && types[t] != MPI_LONG)
        for (int i = 0; i < 8; ++i) in[i] = abs(in[i]);
      MPI_Allreduce(input, ours, 3, types[t], ops[o], MPI_COMM_WORLD);
      PMPI_Allreduce(input, theirs, 3, types[t], ops[o], MPI_COMM_WORLD);
      REQUIRE(are_equal(8));
    }
  }
}

static void compare_collectives(MPI_Comm comm, int count, int is_in_place) {
  const void* const from = is_in_place ? MPI_IN_PLACE : in;
  const int all = ranks * (count + ranks);
  int own = 0;
  int counts[max_ranks];
  MPI_Comm_rank(comm, &own);
  for (int r = 0; r < ranks; ++r) counts[r] = r == 1 ? 0 : count + r;
  fill(all);
  MPI_Allreduce(from, ours, count, MPI_INT, MPI_SUM, comm);
  PMPI_Allreduce(from, theirs, count, MPI_INT, MPI_SUM, comm);
  REQUIRE(are_equal(all));
  MPI_Reduce(own == 0 ? from : in, own == 0 ? ours : NULL, count, MPI_INT, MPI_SUM, 0, comm);
  PMPI_Reduce(own == 0 ? from : in, own == 0 ? theirs : NULL, count, MPI_INT, MPI_SUM, 0, comm);
  REQUIRE(are_equal(all));
  MPI_Alltoall(from, count, MPI_INT, ours, count, MPI_INT, comm);
  PMPI_Alltoall(from, count, MPI_INT, theirs, count, MPI_INT, comm);
  REQUIRE(are_equal(all));
  MPI_Allgather(from, count, MPI_INT, ours, count, MPI_INT, comm);
  PMPI_Allgather(from, count, MPI_INT, theirs, count, MPI_INT, comm);
  REQUIRE(are_equal(all));
  fill(all);
  MPI_Reduce_scatter_block(from, ours, count, MPI_INT, MPI_SUM, comm);
  PMPI_Reduce_scatter_block(from, theirs, count, MPI_INT, MPI_SUM, comm);
  REQUIRE(are_equal(count));
  fill(all);
  MPI_Reduce_scatter(from, ours, counts, MPI_INT, MPI_SUM, comm);
  PMPI_Reduce_scatter(from, theirs, counts, MPI_INT, MPI_SUM, comm);
  REQUIRE(are_equal(counts[own]));
  MPI_Barrier(comm);
}

/// Only some ranks use a derived type, or the form for large counts.
static void compare_mixed_calls(int is_in_place) {
  const void* const from = is_in_place ? MPI_IN_PLACE : in;
  MPI_Datatype strided;
  MPI_Type_vector(200, 1, 3, MPI_INT, &strided);
  MPI_Type_commit(&strided);
  MPI_Datatype in_type = rank == 0 ? strided : MPI_INT;
  MPI_Datatype out_type = rank == 1 ? strided : MPI_INT;
  const int in_count = rank == 0 ? 1 : 200;
  const int out_count = rank == 1 ? 1 : 200;
  fill(5000);
  MPI_Allgather(from, in_count, in_type, ours, out_count, out_type, MPI_COMM_WORLD);
  PMPI_Allgather(from, in_count, in_type, theirs, out_count, out_type, MPI_COMM_WORLD);
  REQUIRE(are_equal(5000));
  fill(5000);
  MPI_Alltoall(from, in_count, in_type, ours, out_count, out_type, MPI_COMM_WORLD);
  PMPI_Alltoall(from, in_count, in_type, theirs, out_count, out_type, MPI_COMM_WORLD);
  REQUIRE(are_equal(5000));
  MPI_Type_free(&strided);
  // As mpi4py does, this looks for the functions at run time. The logical operation goes to MPI.
  int (*scatter_c)(const void*, void*, const MPI_Count*, MPI_Datatype, MPI_Op, MPI_Comm) = NULL;
  *(void**)&scatter_c = dlsym(RTLD_DEFAULT, "MPI_Reduce_scatter_c");
  const MPI_Count large_counts[max_ranks] = {2, 3};
  const int counts[max_ranks] = {2, 3};
  for (int is_sum = 0; is_sum < 2; ++is_sum) {
    MPI_Op op = is_sum ? MPI_SUM : MPI_LOR;
    fill(5000);
    if (rank == 0) scatter_c(from, ours, large_counts, MPI_INT, op, MPI_COMM_WORLD);
    if (rank != 0) MPI_Reduce_scatter(from, ours, counts, MPI_INT, op, MPI_COMM_WORLD);
    PMPI_Reduce_scatter(from, theirs, counts, MPI_INT, op, MPI_COMM_WORLD);
    REQUIRE(are_equal(counts[rank]));
  }
}

/// Rank 1 comes to the barrier only after it has a message that rank 0 must still transfer.
static void send_across_a_barrier(void) {
  MPI_Request request = MPI_REQUEST_NULL;
  MPI_Datatype strided;
  MPI_Type_vector(capacity / 2, 1, 2, MPI_INT, &strided);
  MPI_Type_commit(&strided);
  if (rank == 0) MPI_Isend(in, 1, strided, 1, 0, MPI_COMM_WORLD, &request);
  if (rank == 1) MPI_Recv(ours, 1, strided, MPI_ANY_SOURCE, MPI_ANY_TAG, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
  MPI_Barrier(MPI_COMM_WORLD);
  MPI_Wait(&request, MPI_STATUS_IGNORE);
  MPI_Type_free(&strided);
}

static int count_copy(MPI_Comm comm, int key, void* copies, void* value, void* copy, int* is_copied) {
  (void)comm, (void)key, (void)value, (void)copy;
  ++*(int*)copies;
  *is_copied = 0;
  return MPI_SUCCESS;
}

static int sum_at_the_end(MPI_Comm comm, int key, void* value, void* extra) {
  (void)comm, (void)key, (void)value, (void)extra;
  int sum = 1;
  MPI_Allreduce(MPI_IN_PLACE, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  REQUIRE(sum == ranks);
  return MPI_SUCCESS;
}

static void check_calls(void) {
  static int copies = 0;
  int key = MPI_KEYVAL_INVALID;
  MPI_Comm reversed;
  MPI_Comm_create_keyval(count_copy, MPI_COMM_NULL_DELETE_FN, &key, &copies);
  MPI_Comm_set_attr(MPI_COMM_WORLD, key, NULL);
  MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, sum_at_the_end, &key, NULL);
  MPI_Comm_set_attr(MPI_COMM_SELF, key, NULL);
  compare_types();
  MPI_Comm_split(MPI_COMM_WORLD, 0, -rank, &reversed);
  for (int is_in_place = 0; is_in_place < 2; ++is_in_place) {
    compare_collectives(MPI_COMM_WORLD, 0, is_in_place);
    compare_collectives(reversed, 301, is_in_place);
    compare_collectives(MPI_COMM_WORLD, long_count, is_in_place);
    compare_mixed_calls(is_in_place);
  }
  MPI_Comm_free(&reversed);
  send_across_a_barrier();
  MPI_Barrier(MPI_COMM_SELF);
  REQUIRE(copies == 0);
#ifdef OPEN_MPI  // Debian's MPICH does not check arguments
  // MPI reports wrong arguments, and the communicator still works.
  int error_class = MPI_SUCCESS;
  MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN);
  MPI_Error_class(MPI_Allreduce(in, ours, -1, MPI_INT, MPI_SUM, MPI_COMM_WORLD), &error_class);
  REQUIRE(error_class == MPI_ERR_COUNT);
  MPI_Error_class(MPI_Reduce(in, ours, long_count, MPI_INT, MPI_SUM, ranks, MPI_COMM_WORLD), &error_class);
  REQUIRE(error_class == MPI_ERR_ROOT);
  MPI_Barrier(MPI_COMM_WORLD);
#endif
}

/// MPI gives each communicator the handle of the one before, which has the ranks in another order. The last
/// one is used for long.
static void check_many(int times) {
  for (int i = 0; i < times; ++i) {
    MPI_Comm comm;
    MPI_Comm_split(MPI_COMM_WORLD, 0, i % 2 == 0 ? rank : -rank, &comm);
    for (int call = 0; call < (i + 1 < times ? 3 : 9000); ++call) {
      in[0] = rank;
      MPI_Allgather(in, 128, MPI_INT, ours, 128, MPI_INT, comm);
      REQUIRE(ours[0] == (i % 2 == 0 ? 0 : ranks - 1));
    }
    MPI_Comm_free(&comm);
  }
}

static void* use_overlapping_buffers(void* unused) {
  in[0] = rank + 1;
  MPI_Allgather(in, 128, MPI_INT, in, 128, MPI_INT, MPI_COMM_WORLD);
  REQUIRE(in[0] == 1 && in[128] == 2);
  MPI_Reduce_scatter_block(in, in, 128, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  REQUIRE(in[0] == ranks * (rank + 1));
  return unused;
}

static long sleeps(void) {
  struct rusage usage;
  getrusage(RUSAGE_THREAD, &usage);
  return usage.ru_nvcsw;
}

static void check_habits(void) {
  pthread_t other;
  pthread_create(&other, NULL, use_overlapping_buffers, NULL);
  pthread_join(other, NULL);
  // A sleeping rank would hold up the messages that others send to it.
  const long before = sleeps();
  if (rank == 1) usleep(200000);
  MPI_Barrier(MPI_COMM_WORLD);
  REQUIRE(sleeps() - before < 20);
}

int main(int argc, char* argv[]) {
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  if (strcmp(argv[1], "calls") == 0)
    check_calls();
  else if (strcmp(argv[1], "habits") == 0)
    check_habits();
  else if (strcmp(argv[1], "mismatch") == 0)
    MPI_Allreduce(in, ours, 1 + rank, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  else
    check_many(atoi(argv[1]));
  return MPI_Finalize();
}
