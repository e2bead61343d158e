#pragma once

#include <tutti.h>

#include <cstddef>
#include <memory>
#include <span>
#include <stdexcept>

#include "cell.hpp"

namespace operations {

/// tutti's C API.
class Library {
 public:
  using Request = tutti_work_t;

  Library(int* /*argc*/, char*** /*argv*/) {
    check(tutti_init(nullptr, &world_));
    check(tutti_comm_rank(world_, &rank_));
    check(tutti_comm_size(world_, &ranks_));
  }

  Library(const Library&) = delete;
  Library& operator=(const Library&) = delete;

  ~Library() { tutti_finalize(); }

  int rank() const { return rank_; }

  int ranks() const { return ranks_; }

  std::shared_ptr<float> allocate_symmetric(std::size_t count) {
    void* memory = nullptr;
    check(tutti_alloc(world_, count * sizeof(float), &memory));
    return {static_cast<float*>(memory), tutti_free};
  }

  void prepare(const Call& /*call*/) {}

  void run(const Call& call) { check(result_of(call, nullptr)); }

  void start(const Call& call, Request& request) { check(result_of(call, &request)); }

  void send(std::span<const float> data, int to) {
    check(tutti_send(data.data(), data.size(), TUTTI_F32, to, 0, world_, nullptr));
  }

  void receive(std::span<float> data, int from) {
    check(tutti_recv(data.data(), data.size(), TUTTI_F32, from, 0, world_, nullptr));
  }

  void start_send(std::span<const float> data, int to, Request& request) {
    check(tutti_isend(data.data(), data.size(), TUTTI_F32, to, 0, world_, nullptr, &request));
  }

  void start_receive(std::span<float> data, int from, Request& request) {
    check(tutti_irecv(data.data(), data.size(), TUTTI_F32, from, 0, world_, nullptr, &request));
  }

  static void wait(Request& request) { check(tutti_wait(&request)); }

 private:
  static void check(tutti_result_t result) {
    if (result != TUTTI_SUCCESS) throw std::runtime_error(tutti_last_error());
  }

  /// Blocks if `request` is null.
  tutti_result_t result_of(const Call& c, Request* request) {
    using enum Operation;
    const auto call = [&](auto blocking, auto nonblocking, auto... arguments) {
      return request == nullptr ? blocking(arguments..., world_, nullptr)
                                : nonblocking(arguments..., world_, nullptr, request);
    };
    constexpr tutti_dtype_t type = TUTTI_F32;
    switch (c.operation) {
      case allreduce: return call(tutti_allreduce, tutti_iallreduce, c.in, c.out, c.count, type, TUTTI_SUM);
      case reduce: return call(tutti_reduce, tutti_ireduce, c.in, c.out, c.count, type, TUTTI_SUM, 0);
      case broadcast: return call(tutti_broadcast, tutti_ibroadcast, c.out, c.count, type, 0);
      case allgather: return call(tutti_allgather, tutti_iallgather, c.in, c.out, c.count, type);
      case reduce_scatter:
        return call(tutti_reduce_scatter, tutti_ireduce_scatter, c.in, c.out, c.count, type, TUTTI_SUM);
      case alltoall: return call(tutti_alltoall, tutti_ialltoall, c.in, c.out, c.count, type);
      case alltoallv:
        return call(tutti_alltoallv, tutti_ialltoallv, c.in, c.in_counts.data(), c.out, c.out_counts.data(),
                    type);
      case gather: return call(tutti_gather, tutti_igather, c.in, c.out, c.count, type, 0);
      case scatter: return call(tutti_scatter, tutti_iscatter, c.in, c.out, c.count, type, 0);
      case split: {
        tutti_comm_t part = nullptr;
        check(tutti_comm_split(world_, 0, rank_, &part));
        check(tutti_barrier(part));
        return tutti_comm_free(&part);
      }
      default: return request == nullptr ? tutti_barrier(world_) : tutti_ibarrier(world_, request);
    }
  }

  tutti_comm_t world_ = nullptr;
  int rank_ = 0;
  int ranks_ = 0;
};

}  // namespace operations
