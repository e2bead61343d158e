// Trains a network by averaging its gradients with an allreduce:
//   mpirun -n 4 train_with_allreduce
#include <cstdio>
#include <tutti/tutti.hpp>

#include "network.hpp"

int main(int argc, char* argv[]) {
  tutti::Session session(&argc, &argv);
  tutti::Communicator& world = session.world();
  Network network;

  for (Layer& layer : network.layers) world.broadcast(layer.weights, 0);
  for (int step = 0; step < 1000; ++step) {
    network.backward(step, world.rank(), world.size());
    for (Layer& layer : network.layers) world.allreduce(layer.gradient, tutti::Op::average);
    network.update(0.02F);
  }

  if (world.rank() == 0) std::printf("test loss %.5f\n", network.test_loss());
}
