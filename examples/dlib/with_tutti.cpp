// Trains a dlib network with bsp, local or auto, and any codec, in C++14:
//   mpirun -n 4 with_tutti FOLDER 1400 local:period=8 int8
#include <tutti.h>

#include <cstdio>
#include <stdexcept>

#include "model.hpp"

static void check(tutti_result_t result) {
  if (result != TUTTI_SUCCESS) throw std::runtime_error(tutti_last_error());
}

static void train(int argc, char* argv[]) {
  if (argc < 4) throw std::runtime_error("usage: with_tutti FOLDER STEPS METHOD [CODEC]");
  Model model(argv[1]);
  const std::uint64_t steps = std::stoul(argv[2]);

  tutti_comm_t world;
  int rank;
  check(tutti_init(nullptr, &world));
  check(tutti_comm_rank(world, &rank));
  std::vector<tutti_tensor_t> tensors(model.parameters.size(), TUTTI_TENSOR_INIT);
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    tensors[i].values = model.parameters[i]->host();
    tensors[i].gradient = model.gradients[i]->host();
    tensors[i].count = model.parameters[i]->size();
    tensors[i].rows = model.parameters[i]->num_samples();  // for low-rank codecs
  }
  const tutti_sync_config_t config = {sizeof config, /*method=*/argv[3], /*codec=*/argv[4], steps};
  tutti_sync_t sync;
  check(tutti_sync_create(world, tensors.data(), tensors.size(), &config, &sync));

  tutti_request_t step = TUTTI_REQUEST_INIT;
  while (check(tutti_sync_begin(sync, steps, &step)), step.kind == TUTTI_GRADIENT) {
    model.compute_gradients(step.batch, step.rank, step.ranks);
    check(tutti_sync_reduce(sync, &step));
    if (step.kind == TUTTI_UPDATE) model.update(1.0 * step.step / steps, step.rate_factor);
  }
  check(tutti_sync_finish(sync));
  if (rank == 0) model.report(steps);
  check(tutti_finalize());
}

int main(int argc, char* argv[]) {
  try {
    train(argc, argv);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s\n", error.what());
    return 1;
  }
}
