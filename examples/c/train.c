// Fits 1,000 weights to noisy samples around 1, with any main method and with a checkpoint:
//   mpirun -n 4 train local:period=8+int4 DIRECTORY
#include <stdio.h>
#include <stdlib.h>
#include <tutti.h>

static void check(tutti_result_t result) {
  if (result == TUTTI_SUCCESS) return;
  fprintf(stderr, "%s\n", tutti_last_error());
  exit(1);
}

static float weights[1000], gradient[1000];

static void backward(uint64_t batch, int32_t rank) {
  srand((unsigned)(batch * 1000 + rank));
  for (int i = 0; i < 1000; ++i) gradient[i] = weights[i] - (0.9F + (float)(rand() % 201) / 1000);
}

static void update(double learning_rate) {
  for (int i = 0; i < 1000; ++i) weights[i] -= (float)learning_rate * gradient[i];
}

int main(int argc, char* argv[]) {
  if (argc != 3) return puts("usage: train METHOD DIRECTORY"), 2;
  tutti_comm_t world;
  tutti_sync_t sync;
  tutti_tensor_t tensor = TUTTI_TENSOR_INIT;
  tutti_sync_config_t config = TUTTI_SYNC_CONFIG_INIT;
  tutti_request_t step = TUTTI_REQUEST_INIT;
  tensor.values = weights, tensor.gradient = gradient, tensor.count = 1000;
  config.method = argv[1], config.steps = 200;
  check(tutti_init(NULL, &world));
  check(tutti_sync_create(world, &tensor, 1, &config, &sync));
  check(tutti_sync_resume(sync, argv[2], NULL, 0));
  while (check(tutti_sync_begin(sync, 200, &step)), step.kind == TUTTI_GRADIENT) {
    backward(step.batch, step.rank);
    check(tutti_sync_reduce(sync, &step));
    if (step.kind == TUTTI_UPDATE) update(0.05 * step.rate_factor);
  }
  check(tutti_sync_checkpoint(sync, argv[2], NULL, 0));
  check(tutti_sync_finish(sync));
  check(tutti_finalize());
  printf("first weight: %.1f\n", weights[0]);
  return 0;
}
