// A C trainer with its own loop, for trainer_test.py. It fits a linear model with Adam.
// Usage: trainer METHOD STEPS [NAME=VALUE]…; see option() for the names.
#define _POSIX_C_SOURCE 200809L
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <tutti.h>

enum { FEATURES = 40, GLOBAL_BATCH = 60 };

static char** arguments;

static const char* option(const char* name, const char* fallback) {
  for (char** each = arguments; *each; ++each) {
    if (strncmp(*each, name, strlen(name)) == 0 && (*each)[strlen(name)] == '=')
      return *each + strlen(name) + 1;
  }
  return fallback;
}

static void check(tutti_result_t result) {
  if (result == TUTTI_SUCCESS) return;
  fprintf(stderr, "%s: %s\n", tutti_result_string(result), tutti_last_error());
  exit(1);
}

// From -1 to 1.
static float uniform(uint64_t key) {
  key = (key + 1) * 0x9E3779B97F4A7C15U;
  key = (key ^ (key >> 30)) * 0xBF58476D1CE4E5B9U;
  return (float)(((key ^ (key >> 27)) * 0x94D049BB133111EBU) >> 40) / (1 << 23) - 1;
}

// Returns the error for a sample, and adds `factor` times its gradient to `g`.
static float visit(uint64_t sample, const float* w, float* g, float factor) {
  float x[FEATURES], error = uniform(~sample);
  for (int i = 0; i < FEATURES; ++i) x[i] = uniform(sample * FEATURES + i), error += x[i] * (w[i] - 1);
  for (int i = 0; i < FEATURES; ++i) g[i] += factor * error * x[i];
  return error;
}

int main(int argc, char* argv[]) {
  if (argc < 3) return 2;
  arguments = argv;
  const uint64_t steps = strtoul(argv[2], NULL, 10);
  const char* const directory = option("directory", NULL);
  const char* const store = option("store", NULL);  // makes the run elastic
  const char* const mistake = option("mistake", "");
  const uint64_t every = strtoul(option("every", "50"), NULL, 10);  // steps between checkpoints
  const uint64_t seed = strtoul(option("seed", "0"), NULL, 10);
  const size_t count = FEATURES + strtoul(option("ballast", "0"), NULL, 10);  // makes checkpoints slow
  const struct timespec pause = {0, 1000000 * atol(option("pause", "0"))};    // in each step

  float *w = calloc(5 * count, sizeof *w), *m = w + count, *v = m + count, *g = v + count, *own = g + count;
  tutti_tensor_t tensors[3] = {TUTTI_TENSOR_INIT, TUTTI_TENSOR_INIT, TUTTI_TENSOR_INIT};
  for (int i = 0; i < 3; ++i) tensors[i].values = w + i * count, tensors[i].count = count;
  tensors[0].gradient = g, tensors[1].role = TUTTI_MOMENTUM, tensors[2].role = TUTTI_SECOND_MOMENT;
  tutti_sync_config_t config = TUTTI_SYNC_CONFIG_INIT;
  config.method = argv[1];
  tutti_sync_t sync;
  tutti_membership_t members = NULL;
  int32_t rank = 0;
  if (store) {
    tutti_membership_config_t settings = TUTTI_MEMBERSHIP_CONFIG_INIT;
    settings.store = store, settings.expected_ranks = atoi(option("members", "2")), config.steps = steps;
    check(tutti_membership_create(&settings, &members));
    check(tutti_sync_create_elastic(members, tensors, 3, &config, &sync));
  } else {
    tutti_comm_t world;
    check(tutti_init(NULL, &world));
    check(tutti_comm_rank(world, &rank));
    check(tutti_sync_create(world, tensors, 3, &config, &sync));
  }

  setvbuf(stdout, NULL, _IOLBF, 0);
  uint64_t position = 0, done;  // the position in the data is the program's own state
  if (directory) check(tutti_sync_resume(sync, directory, &position, sizeof position));
  check(tutti_sync_step(sync, &done));
  const uint64_t first = done;
  if (rank == 0) printf("begins at %lu\n", (unsigned long)done);
  while (done < steps) {
    tutti_request_t step = TUTTI_REQUEST_INIT;
    const uint64_t until = done + every < steps ? done + every : steps;
    while (check(tutti_sync_begin(sync, until, &step)), step.kind == TUTTI_GRADIENT) {
      const float perturbation = option("perturbs", NULL) ? 0.3F * uniform(step.step * 9 + step.rank) : 0;
      w[0] += perturbation;
      memset(g, 0, count * sizeof *g);
      for (int i = step.rank; i < GLOBAL_BATCH; i += step.ranks)
        visit((seed + 1) * 1000000000 + position + i, w, g, (float)step.ranks / GLOBAL_BATCH);
      for (size_t i = FEATURES; i < count; ++i) g[i] = g[i % FEATURES];
      position += GLOBAL_BATCH;
      memcpy(own, g, count * sizeof *g);
      nanosleep(&pause, NULL);
      check(tutti_sync_reduce(sync, &step));
      w[0] -= perturbation;
      if (step.kind != TUTTI_UPDATE) continue;
      if (!strcmp(mistake, "late-skip") && step.rank == 1 && step.step == first + 20) continue;
      const float* const applied = strcmp(mistake, "own-gradient") ? g : own;
      const float rate = (float)(0.02 * step.rate_factor / (1 + step.step / 50.0) *
                                 sqrt(1 - pow(0.99, step.update)) / (1 - pow(0.9, step.update)));
      for (size_t i = 0; i < count; ++i) {
        m[i] += 0.1F * (applied[i] - m[i]);
        v[i] += 0.01F * (applied[i] * applied[i] - v[i]);
        w[i] -= rate * m[i] / (sqrtf(v[i]) + 1e-8F);
      }
    }
    done = step.step;
    if (directory) check(tutti_sync_checkpoint(sync, directory, &position, sizeof position));
    if (directory && rank == 0) printf("saved %lu\n", (unsigned long)done);
  }
  if (option("weights", NULL)) {
    char name[20];
    snprintf(name, sizeof name, "weights-%d", rank);
    FILE* const file = fopen(name, "wb");
    if (!file || fwrite(w, sizeof *w, count, file) != count || fclose(file)) return 2;
  }
  check(tutti_sync_finish(sync));
  double loss = 0;
  for (uint64_t sample = 0; sample < 5000; ++sample) loss += pow(visit(sample, w, g, 0), 2) / 5000;
  if (rank == 0) printf("loss %.17g\n", loss);
  check(members ? tutti_membership_free(&members) : tutti_finalize());
  free(w);
  return 0;
}
