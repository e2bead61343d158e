#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <tutti/tutti.hpp>

#include "cell.hpp"

namespace operations {

/// tutti's C++ API.
class Library {
 public:
  using Request = tutti::Work;

  Library(int* argc, char*** argv) : session_(argc, argv) {}

  int rank() const { return world_.rank(); }

  int ranks() const { return world_.size(); }

  std::shared_ptr<float> allocate_symmetric(std::size_t count) {
    const auto buffer = std::make_shared<tutti::Buffer<float>>(world_.allocate<float>(count));
    return {buffer, buffer->data()};
  }

  void prepare(const Call& /*call*/) {}

  void run(const Call& call) {
    using enum Operation;
    const std::span<const float> in(call.in, call.in_count);
    const std::span<float> out(call.out, call.out_count);
    switch (call.operation) {
      case allreduce: return world_.allreduce(in, out, tutti::Op::sum);
      case reduce: return world_.reduce(in, out, tutti::Op::sum, 0);
      case broadcast: return world_.broadcast(out, 0);
      case allgather: return world_.allgather(in, out);
      case reduce_scatter: return world_.reduce_scatter(in, out, tutti::Op::sum);
      case alltoall: return world_.alltoall(in, out);
      case alltoallv: return world_.alltoallv(in, call.in_counts, out, call.out_counts);
      case gather: return world_.gather(in, out, 0);
      case scatter: return world_.scatter(in, out, 0);
      case split: return world_.split(0, rank()).barrier();
      default: return world_.barrier();
    }
  }

  void start(const Call& call, Request& request) { request = started(call); }

  void send(std::span<const float> data, int to) { world_.send(data, to); }

  void receive(std::span<float> data, int from) { world_.receive(data, from); }

  void start_send(std::span<const float> data, int to, Request& request) {
    request = world_.send_async(data, to);
  }

  void start_receive(std::span<float> data, int from, Request& request) {
    request = world_.receive_async(data, from);
  }

  static void wait(Request& request) {
    request.wait();
    request = {};
  }

 private:
  Request started(const Call& call) {
    using enum Operation;
    const std::span<const float> in(call.in, call.in_count);
    const std::span<float> out(call.out, call.out_count);
    switch (call.operation) {
      case allreduce: return world_.allreduce_async(in, out, tutti::Op::sum);
      case reduce: return world_.reduce_async(in, out, tutti::Op::sum, 0);
      case broadcast: return world_.broadcast_async(out, 0);
      case allgather: return world_.allgather_async(in, out);
      case reduce_scatter: return world_.reduce_scatter_async(in, out, tutti::Op::sum);
      case alltoall: return world_.alltoall_async(in, out);
      case alltoallv: return world_.alltoallv_async(in, call.in_counts, out, call.out_counts);
      case gather: return world_.gather_async(in, out, 0);
      case scatter: return world_.scatter_async(in, out, 0);
      default: return world_.barrier_async();
    }
  }

  tutti::Session session_;
  tutti::Communicator& world_ = session_.world();
};

}  // namespace operations
