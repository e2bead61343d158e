// The C program of a user, which saves with one release and continues with a later one:
//   stored_c_program METHOD UNTIL
// Rank 0 prints the outcome as lines of a key and its values; see outcome.py. The stored outcomes depend on
// the arithmetic of this program.
#include <stdio.h>
#include <stdlib.h>
#include <tutti.h>

enum { size = 512 };

static void check(tutti_result_t result) {
  if (result == TUTTI_SUCCESS) return;
  fprintf(stderr, "error: %s\n", tutti_last_error());
  exit(1);
}

static void print_weights(const char* key, const float* weights) {
  printf("%s", key);
  for (int i = 0; i < size; ++i) printf(" %.9g", weights[i]);
  printf("\n");
}

static float target_of(uint64_t i, const tutti_request_t* step) {
  return (float)((i * 37 + step->batch * 11 + (uint64_t)step->rank * i) % 101) / 50;
}

int main(int argc, char* argv[]) {
  if (argc != 3) return 2;
  const uint64_t until = strtoull(argv[2], NULL, 10);

  tutti_comm_t world;
  int32_t rank;
  check(tutti_init(NULL, &world));
  check(tutti_comm_rank(world, &rank));

  float weights[size] = {0}, gradient[size] = {0}, velocity[size] = {0};
  tutti_tensor_t tensors[2] = {TUTTI_TENSOR_INIT, TUTTI_TENSOR_INIT};
  tensors[0].values = weights;
  tensors[0].gradient = gradient;
  tensors[1].values = velocity;
  tensors[1].role = TUTTI_MOMENTUM;
  tensors[0].count = tensors[1].count = size;
  tutti_sync_config_t config = TUTTI_SYNC_CONFIG_INIT;
  config.method = argv[1];
  tutti_sync_t sync;
  check(tutti_sync_create(world, tensors, 2, &config, &sync));

  int32_t found_note[2] = {0, 0};
  check(tutti_sync_resume(sync, "run", found_note, sizeof found_note));
  if (rank == 0) {
    printf("note %d %d\n", found_note[0], found_note[1]);
    print_weights("saved", weights);
  }

  int32_t steps = 0;
  for (tutti_request_t step = TUTTI_REQUEST_INIT;; ++steps) {
    check(tutti_sync_begin(sync, until, &step));
    if (step.kind != TUTTI_GRADIENT) break;
    if (steps == 0 && rank == 0) printf("step %d\n", (int)step.step);
    for (uint64_t i = 0; i < size; ++i) gradient[i] = weights[i] - target_of(i, &step);
    check(tutti_sync_reduce(sync, &step));
    for (int i = 0; i < size; ++i) {
      velocity[i] = 0.9F * velocity[i] + gradient[i];
      weights[i] -= 0.002F * velocity[i];
    }
  }

  const int32_t note[2] = {steps, 42};
  check(tutti_sync_checkpoint(sync, "run", note, sizeof note));
  check(tutti_sync_finish(sync));
  if (rank == 0) print_weights("final", weights);
  check(tutti_finalize());
  return 0;
}
