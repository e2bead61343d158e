// Checks one promise of docs/reference/guarantees.md for one call that the preloaded library takes.
// Usage: mpirun -n 3 promises PROMISE CALL
//
// Each living rank prints its verdict. After a failed call, it waits until the launcher ends, since
// MPI_Finalize may hang then.
#define _GNU_SOURCE
#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum { ranks = 3, last = ranks - 1, margin = 64, short_count = 301, long_count = 70001 };

enum { capacity = (ranks * long_count) + (2 * margin) };

static const float untouched = -7;
static int rank;
static const char* call;
static float input[capacity];
static float output[capacity];

static int is_call(const char* name) {
  return strcmp(call, name) == 0;
}

static int is_scatter(void) {
  return is_call("Reduce_scatter") || is_call("Reduce_scatter_block");
}

/// The values have so many digits that another order of addition changes a sum.
static float value_of(int owner, int index) {
  return 1 / (float)(3 + ((index * 7) + (owner * 131)) % 1009);
}

/// Returns the number of values that the call gives to this rank.
static int output_count(int count) {
  if (is_call("Barrier") || (is_call("Reduce") && rank != 1)) return 0;
  return is_call("Allgather") || is_call("Alltoall") ? ranks * count : count;
}

static float expected_at(int index, int count) {
  if (is_call("Allgather")) return value_of(index / count, index % count);
  if (is_call("Alltoall")) return value_of(index / count, (rank * count) + (index % count));
  const int from = is_scatter() ? (rank * count) + index : index;
  return (value_of(0, from) + value_of(1, from)) + value_of(2, from);
}

static int make_call(int count) {
  const int counts[ranks] = {count, count, count};
  float* const out = output + margin;
  MPI_Comm world = MPI_COMM_WORLD;
  for (int i = 0; i < capacity; ++i) {
    input[i] = value_of(rank, i);
    output[i] = untouched;
  }
  if (is_call("Allreduce")) return MPI_Allreduce(input, out, count, MPI_FLOAT, MPI_SUM, world);
  if (is_call("Reduce")) return MPI_Reduce(input, out, count, MPI_FLOAT, MPI_SUM, 1, world);
  if (is_call("Reduce_scatter")) return MPI_Reduce_scatter(input, out, counts, MPI_FLOAT, MPI_SUM, world);
  if (is_scatter()) return MPI_Reduce_scatter_block(input, out, count, MPI_FLOAT, MPI_SUM, world);
  if (is_call("Allgather")) return MPI_Allgather(input, count, MPI_FLOAT, out, count, MPI_FLOAT, world);
  if (is_call("Alltoall")) return MPI_Alltoall(input, count, MPI_FLOAT, out, count, MPI_FLOAT, world);
  return MPI_Barrier(world);
}

static int has_kept_bounds(int count) {
  const int end = margin + output_count(count);
  for (int i = 0; i < capacity; ++i)
    if (input[i] != value_of(rank, i) || ((i < margin || i >= end) && output[i] != untouched)) return 0;
  return 1;
}

static int succeeds(int count) {
  if (make_call(count) != MPI_SUCCESS) return 0;
  for (int i = 0; i < output_count(count); ++i)
    if (output[margin + i] != expected_at(i, count)) return 0;
  return has_kept_bounds(count);
}

static int fails(int count) {
  return make_call(count) != MPI_SUCCESS && has_kept_bounds(count);
}

static int fails_in_a_child(int count) {
  const pid_t child = fork();
  if (child == 0) _exit(fails(count) ? 0 : 1);
  int status = 1;
  return waitpid(child, &status, 0) == child && status == 0;
}

static int keeps(const char* promise) {
  const int count = is_call("Reduce") ? long_count : short_count;
  if (!succeeds(count)) return 0;
  PMPI_Barrier(MPI_COMM_WORLD);  // a failure must not reach a rank that is still in the first call
  if (strcmp(promise, "bits") == 0)
    return succeeds(is_call("Allreduce") || is_scatter() ? long_count : count);
  if (strcmp(promise, "fork") == 0) return fails_in_a_child(count) && succeeds(count);
  if (rank != last) return fails(count);
  if (strcmp(promise, "dead-rank") == 0) return raise(SIGKILL);
  if (is_call("Barrier")) call = "Allreduce";
  return fails(count + 1);
}

int main(int argc, char* argv[]) {
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN);
  call = argv[2];
  fprintf(stderr, "verdict: %s\n", keeps(argv[1]) ? "kept" : "broken");
  if (strcmp(argv[1], "bits") != 0) pause();
  return MPI_Finalize();
}
