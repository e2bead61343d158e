// Trains a network with bsp, local or auto, and with any codec:
//   mpirun -n 4 train local:period=16+int4
#include <cstdio>

#include "training.hpp"

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  Network network;

  tutti::Synchronizer sync(session.world(), tensors_of(network),
                           {.method = argc > 1 ? argv[1] : "bsp", .steps = 1000});
  train(network, sync, 1000);
  sync.finish();  // now all ranks have the same model

  if (session.world().rank() == 0) std::printf("test loss %.5f\n", network.test_loss());
}
