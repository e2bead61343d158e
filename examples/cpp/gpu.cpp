// Averages a vector and then gradients in GPU memory, with one rank for each GPU. Two ranks print 0.5 twice.
#include <cuda_runtime_api.h>

#include <cstdio>
#include <span>
#include <stdexcept>
#include <tutti/tutti.hpp>
#include <vector>

namespace {

void check(cudaError_t status) {
  if (status != cudaSuccess) throw std::runtime_error(cudaGetErrorString(status));
}

void run(tutti::Communicator& world) {
  // 1. Select a GPU by the rank within the node, and create a stream.
  int gpus = 0;
  check(cudaGetDeviceCount(&gpus));
  check(cudaSetDevice(world.local_rank() % gpus));
  cudaStream_t stream = nullptr;
  check(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));

  // 2. Allocate GPU memory, and fill it with the number of this rank.
  const std::vector<float> input(1024, static_cast<float>(world.rank()));
  const std::size_t bytes = input.size() * sizeof(float);
  void* memory = nullptr;
  check(cudaMalloc(&memory, bytes));
  check(cudaMemcpyAsync(memory, input.data(), bytes, cudaMemcpyHostToDevice, stream));

  // 3. Enqueue the allreduce on the stream.
  const std::span values(static_cast<float*>(memory), input.size());
  world.allreduce(values, tutti::Op::average, {.stream = stream});

  // 4. Wait for the GPU, and read the result. wait_all() throws if a collective has failed.
  const auto print = [&](const char* name, const float* result) {
    world.wait_all();
    float first = 0;
    check(cudaMemcpyAsync(&first, result, sizeof first, cudaMemcpyDeviceToHost, stream));
    check(cudaStreamSynchronize(stream));
    if (world.rank() == 0) std::printf("%s: %.2f\n", name, static_cast<double>(first));
  };
  print("average", values.data());
  check(cudaFree(memory));

  // For training, a Reducer with a stream keeps the gradients on the GPU, and compresses them there.
  {
    tutti::Reducer reducer(world, {{.name = "first", .count = 1024}, {.name = "second", .count = 1024}},
                           {.stream = stream, .codec = "int8"});
    for (const std::size_t layer : {1U, 0U}) {
      float* const gradient = reducer.gradient(layer).data();  // your backward kernel would write here
      check(cudaMemcpyAsync(gradient, input.data(), bytes, cudaMemcpyHostToDevice, stream));
      reducer.ready(layer);
    }
    reducer.finish();
    print("gradient", reducer.gradient(0).data());
  }
  check(cudaStreamDestroy(stream));
}

}  // namespace

int main(int argc, char* argv[]) {
  try {
    tutti::Session session(&argc, &argv);
    run(session.world());
  } catch (const std::exception& error) {
    std::fprintf(stderr, "error: %s\n", error.what());
    return 1;
  }
}
