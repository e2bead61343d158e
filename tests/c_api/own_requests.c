// Checks that a program's own MPI requests advance in each wait of tutti. Rank 0 makes a call only after its
// requests are complete, which needs progress on the other ranks. These are already waiting in the call.
//
// Usage, under mpirun with 2 to 4 ranks in an empty folder:
//   own_requests single|funneled|serialized|multiple [ROUND_TRIPS]
// While groups form, the requests take ROUND_TRIPS round trips, as a long message does.
#define _DEFAULT_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tutti_mpi.h>
#include <unistd.h>

enum { max_ranks = 4, max_round_trips = 1000, count = 1 << 14, unread_tag = 1 };

static int rank, ranks, level;
static float in[max_ranks * count], out[max_ranks * count];
static MPI_Request receives[max_round_trips], reduction;
static int waits, round_trips = 1, received[max_round_trips], sum;

static void require(int condition, const char* what) {
  if (condition) return;
  printf("wrong on rank %d: %s: %s\n", rank, what, tutti_last_error());
  fflush(stdout);
  MPI_Abort(MPI_COMM_WORLD, 1);
}

// The ranks tell rank 0 by files that they have left MPI, since a message would itself cause progress.
static const char* marker_of(int peer) {
  static char name[32];
  snprintf(name, sizeof name, "wait-%d-%d", waits, peer);
  return name;
}

static void open_requests(const char* call) {
  ++waits;
  if (rank != 0) {
    for (int i = 0; i < round_trips; ++i)
      MPI_Irecv(&received[i], 1, MPI_INT, 0, 0, MPI_COMM_WORLD, &receives[i]);
    MPI_Iallreduce(&waits, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD, &reduction);
    require(symlink("open", marker_of(rank)) == 0, "symlink");
    return;
  }
  puts(call);
  fflush(stdout);
  for (int peer = 1; peer < ranks; ++peer) {
    while (unlink(marker_of(peer)) != 0) {
      int found = 0;  // the peer may still need this rank's progress for its previous call
      MPI_Iprobe(MPI_ANY_SOURCE, 1, MPI_COMM_WORLD, &found, MPI_STATUS_IGNORE);
      usleep(200);
    }
  }
  usleep(3000);  // lets the others get past any calls of MPI with which their wait begins
  const double deadline = MPI_Wtime() + 60;
  for (int i = 0; i < round_trips; ++i) {
    for (int peer = 1; peer < ranks; ++peer) MPI_Ssend(&waits, 1, MPI_INT, peer, 0, MPI_COMM_WORLD);
    usleep(500);  // the latency of a network, which calls of MPI in quick succession do not outlast
    require(MPI_Wtime() < deadline, "the requests have timed out");
  }
  MPI_Iallreduce(&waits, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD, &reduction);
  MPI_Wait(&reduction, MPI_STATUS_IGNORE);
}

static void close_requests(void) {
  if (rank == 0) return;
  for (int i = 0; i < round_trips; ++i) MPI_Wait(&receives[i], MPI_STATUS_IGNORE);
  MPI_Wait(&reduction, MPI_STATUS_IGNORE);
  require(received[round_trips - 1] == waits && sum == ranks * waits, "the results of the requests");
}

#define OK(call) require((call) == TUTTI_SUCCESS, #call)
#define WAIT(call) (open_requests(#call), OK(call), close_requests())

static tutti_result_t test_until_done(tutti_work_t* work) {
  int32_t is_done = 0;
  while (!is_done) OK(tutti_test(work, &is_done));
  return TUTTI_SUCCESS;
}

static void allreduces(tutti_comm_t comm, const char* algorithm) {
  tutti_call_t call = TUTTI_CALL_INIT;
  tutti_work_t work = NULL;
  call.algorithm = algorithm;
  if (algorithm != NULL) call.order = TUTTI_ORDER_ANY;
  WAIT(tutti_allreduce(in, out, 1, TUTTI_F32, TUTTI_SUM, comm, &call));
  WAIT(tutti_allreduce(in, out, count, TUTTI_F32, TUTTI_SUM, comm, &call));
  WAIT(tutti_iallreduce(in, out, count, TUTTI_F32, TUTTI_SUM, comm, &call, &work) || tutti_wait(&work));
}

static void collectives(tutti_comm_t comm) {
  const size_t counts[max_ranks] = {2, 2, 2, 2};
  tutti_work_t work = NULL;
  void* symmetric = NULL;
  WAIT(tutti_barrier(comm));
  WAIT(tutti_broadcast(in, count, TUTTI_F32, 0, comm, NULL));
  WAIT(tutti_reduce(in, out, count, TUTTI_F32, TUTTI_SUM, 1, comm, NULL));
  WAIT(tutti_reduce_scatter(in, out, count, TUTTI_F32, TUTTI_SUM, comm, NULL));
  WAIT(tutti_allgather(in, out, count, TUTTI_F32, comm, NULL));
  WAIT(tutti_allgatherv(in, out, counts, TUTTI_F32, comm, NULL));
  WAIT(tutti_alltoall(in, out, count, TUTTI_F32, comm, NULL));
  WAIT(tutti_alltoallv(in, counts, out, counts, TUTTI_F32, comm, NULL));
  WAIT(tutti_gather(in, out, count, TUTTI_F32, 1, comm, NULL));
  WAIT(tutti_scatter(in, out, count, TUTTI_F32, 0, comm, NULL));
  WAIT(tutti_ibarrier(comm, &work) || test_until_done(&work));
  WAIT(tutti_ibarrier(comm, &work) || tutti_work_free(&work));
  WAIT(tutti_ibarrier(comm, &work) || tutti_comm_wait_all(comm) || tutti_wait(&work));
  WAIT(tutti_alloc(comm, sizeof in, &symmetric));
  WAIT(tutti_allreduce(symmetric, symmetric, max_ranks * count, TUTTI_U32, TUTTI_MAX, comm, NULL));
  WAIT(tutti_free(symmetric));
}

static tutti_result_t pass_message(tutti_comm_t comm, int from, int to) {
  if (rank == from) return tutti_send(in, max_ranks * count, TUTTI_F32, to, 0, comm, NULL);
  if (rank == to) return tutti_recv(out, max_ranks * count, TUTTI_F32, from, 0, comm, NULL);
  return TUTTI_SUCCESS;
}

static void messages_in_a_part(tutti_comm_t comm) {
  tutti_comm_t part = NULL;
  WAIT(tutti_comm_split(comm, 0, rank, &part));
  WAIT(pass_message(part, 0, 1));
  WAIT(pass_message(part, 1, 0));
  WAIT(tutti_comm_free(&part));
}

static void reduce_gradients(tutti_comm_t comm, const char* codec) {
  tutti_parameter_t parameter = TUTTI_PARAMETER_INIT;
  tutti_reducer_config_t config = TUTTI_REDUCER_CONFIG_INIT;
  tutti_reducer_t reducer = NULL;
  const void* state = NULL;
  size_t bytes = 0;
  parameter.name = "w";
  parameter.count = count;
  config.codec = codec;
  WAIT(tutti_reducer_create(comm, &parameter, 1, &config, &reducer));
  WAIT(tutti_reducer_ready(reducer, 0) || tutti_reducer_finish(reducer));
  WAIT(tutti_reducer_save(reducer, &state, &bytes));
  WAIT(tutti_reducer_free(&reducer));
}

static tutti_result_t take_steps(tutti_sync_t sync, uint64_t until) {
  tutti_request_t request = TUTTI_REQUEST_INIT;
  do {
    OK(tutti_sync_next(sync, until, &request));
  } while (request.kind != TUTTI_DONE);
  return TUTTI_SUCCESS;
}

// Either `comm` or `membership` is null.
static void train(tutti_comm_t comm, tutti_membership_t membership, const char* method) {
  tutti_tensor_t tensor = TUTTI_TENSOR_INIT;
  tutti_sync_config_t config = TUTTI_SYNC_CONFIG_INIT;
  tutti_sync_t sync = NULL;
  tensor.name = "w";
  tensor.values = in;
  tensor.count = 100;
  config.method = method;
  if (comm != NULL)
    WAIT(tutti_sync_create(comm, &tensor, 1, &config, &sync));
  else
    WAIT(tutti_sync_create_elastic(membership, &tensor, 1, &config, &sync));
  WAIT(take_steps(sync, 2));
  round_trips = 1;
  WAIT(take_steps(sync, 5));
  WAIT(tutti_sync_finish(sync));
  WAIT(tutti_sync_free(&sync));
}

static const char* file_of(const char* key) {
  static char name[200];
  snprintf(name, sizeof name, "%s", key);
  for (char* slash; (slash = strchr(name, '/')) != NULL;) *slash = '-';
  return name;
}

static tutti_result_t put(void* user, const char* key, const void* value, size_t bytes) {
  FILE* const file = fopen(marker_of(-1 - rank), "w");
  (void)user;
  require(file != NULL && fwrite(value, 1, bytes, file) == bytes && fclose(file) == 0, "put");
  return rename(marker_of(-1 - rank), file_of(key)) == 0 ? TUTTI_SUCCESS : TUTTI_SYSTEM_ERROR;
}

static tutti_result_t get(void* user, const char* key, const void** value, size_t* bytes) {
  static char text[4096];
  FILE* const file = fopen(file_of(key), "r");
  (void)user;
  *value = text;
  *bytes = file != NULL ? fread(text, 1, sizeof text, file) : 0;
  if (file != NULL) fclose(file);
  return TUTTI_SUCCESS;
}

static void groups_without_mpi(int round_trips_at_start) {
  tutti_rendezvous_t rendezvous = TUTTI_RENDEZVOUS_INIT;
  tutti_comm_t group = NULL;
  rendezvous.rank = rank;
  rendezvous.ranks = ranks;
  rendezvous.put = put;
  rendezvous.get = get;
  round_trips = round_trips_at_start;
  WAIT(tutti_join(&rendezvous, &group));
  round_trips = 1;
  allreduces(group, NULL);
  messages_in_a_part(group);
  if (level == MPI_THREAD_MULTIPLE) train(group, NULL, "backup:backup=0");
  WAIT(tutti_comm_free(&group));

  tutti_membership_config_t config = TUTTI_MEMBERSHIP_CONFIG_INIT;
  tutti_membership_t membership = NULL;
  config.store = "store";
  config.min_ranks = config.expected_ranks = ranks;
  OK(tutti_membership_create(&config, &membership));
  round_trips = round_trips_at_start;
  train(NULL, membership, "local:period=2");
  WAIT(tutti_membership_free(&membership));
}

static int level_named(const char* name) {
  if (strcmp(name, "single") == 0) return MPI_THREAD_SINGLE;
  if (strcmp(name, "funneled") == 0) return MPI_THREAD_FUNNELED;
  return strcmp(name, "serialized") == 0 ? MPI_THREAD_SERIALIZED : MPI_THREAD_MULTIPLE;
}

int main(int argc, char* argv[]) {
  tutti_comm_t world = NULL;
  MPI_Request unread = MPI_REQUEST_NULL;
  MPI_Init_thread(&argc, &argv, level_named(argv[1]), &level);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  // A probe would find this message, and return without progress.
  MPI_Isend(NULL, 0, MPI_INT, (rank + 1) % ranks, unread_tag, MPI_COMM_WORLD, &unread);

  WAIT(tutti_init_mpi(MPI_COMM_WORLD, NULL, &world));
  allreduces(world, NULL);
  allreduces(world, "ring");
  allreduces(world, "mpi");
  collectives(world);
  messages_in_a_part(world);
  reduce_gradients(world, NULL);
  reduce_gradients(world, "int8");
  train(world, NULL, "bsp");
  train(world, NULL, "local:period=2");
  if (level == MPI_THREAD_MULTIPLE) train(world, NULL, "backup:backup=0");
  WAIT(tutti_finalize());

  // A session of one process is enough for the groups beside it.
  OK(tutti_init_mpi(MPI_COMM_SELF, NULL, &world));
  groups_without_mpi(argc > 2 ? atoi(argv[2]) : 1);
  OK(tutti_finalize());

  MPI_Recv(NULL, 0, MPI_INT, MPI_ANY_SOURCE, unread_tag, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
  MPI_Wait(&unread, MPI_STATUS_IGNORE);
  if (rank == 0) printf("complete after %d waits\n", waits);
  return MPI_Finalize();
}
