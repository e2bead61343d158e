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
  // Select the GPU before the first call on GPU buffers.
  int gpus = 0;
  check(cudaGetDeviceCount(&gpus));
  check(cudaSetDevice(world.local_rank() % gpus));
  cudaStream_t stream = nullptr;
  check(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));

  const std::vector<float> input(1024, static_cast<float>(world.rank()));
  const auto write_input = [&](std::span<float> to) {
    check(cudaMemcpyAsync(to.data(), input.data(), to.size_bytes(), cudaMemcpyHostToDevice, stream));
  };
  const auto print = [&](const char* name, std::span<const float> values) {
    world.wait_all();  // throws if a call has failed on the GPU
    float first = 0;
    check(cudaMemcpyAsync(&first, values.data(), sizeof first, cudaMemcpyDeviceToHost, stream));
    check(cudaStreamSynchronize(stream));
    if (world.rank() == 0) std::printf("%s: %.2f\n", name, static_cast<double>(first));
  };

  // The allreduce follows earlier work on the stream, and later work on the stream sees its result.
  void* memory = nullptr;
  check(cudaMalloc(&memory, input.size() * sizeof(float)));
  const std::span values(static_cast<float*>(memory), input.size());
  write_input(values);
  world.allreduce(values, tutti::Op::average, {.stream = stream});
  print("average", values);
  check(cudaFree(memory));

  // A Reducer with a stream keeps its gradients on the GPU, and compresses them there.
  {
    tutti::Reducer reducer(world, {{.name = "first", .count = 1024}, {.name = "second", .count = 512}},
                           {.stream = stream, .codec = "int8"});
    for (const std::size_t layer : {1U, 0U}) {
      write_input(reducer.gradient(layer));  // your backward kernel goes here
      reducer.ready(layer);
    }
    reducer.finish();
    print("gradient", reducer.gradient(0));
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
