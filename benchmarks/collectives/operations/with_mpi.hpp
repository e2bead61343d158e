#pragma once

#include <mpi.h>

#include <cstddef>
#include <memory>
#include <numeric>
#include <span>
#include <vector>

#include "cell.hpp"

namespace operations {

/// Any MPI library. Its default error handler ends the job.
class Library {
 public:
  using Request = MPI_Request;

  Library(int* argc, char*** argv) {
    MPI_Init(argc, argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank_);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks_);
  }

  Library(const Library&) = delete;
  Library& operator=(const Library&) = delete;

  ~Library() { MPI_Finalize(); }

  int rank() const { return rank_; }

  int ranks() const { return ranks_; }

  /// MPI's collectives have no symmetric memory, so they get ordinary buffers.
  static std::shared_ptr<float> allocate_symmetric(std::size_t /*count*/) { return nullptr; }

  /// Converts the counts of an alltoallv, so that this is not timed.
  void prepare(const Call& call) {
    in_ = Blocks(call.in_counts);
    out_ = Blocks(call.out_counts);
  }

  void run(const Call& call) { run_or_start(call, nullptr); }

  void start(const Call& call, Request& request) { run_or_start(call, &request); }

  static void send(std::span<const float> data, int to) {
    MPI_Send(data.data(), static_cast<int>(data.size()), MPI_FLOAT, to, 0, MPI_COMM_WORLD);
  }

  static void receive(std::span<float> data, int from) {
    MPI_Recv(data.data(), static_cast<int>(data.size()), MPI_FLOAT, from, 0, MPI_COMM_WORLD,
             MPI_STATUS_IGNORE);
  }

  static void start_send(std::span<const float> data, int to, Request& request) {
    MPI_Isend(data.data(), static_cast<int>(data.size()), MPI_FLOAT, to, 0, MPI_COMM_WORLD, &request);
  }

  static void start_receive(std::span<float> data, int from, Request& request) {
    MPI_Irecv(data.data(), static_cast<int>(data.size()), MPI_FLOAT, from, 0, MPI_COMM_WORLD, &request);
  }

  static void wait(Request& request) { MPI_Wait(&request, MPI_STATUS_IGNORE); }

 private:
  struct Blocks {
    explicit Blocks(const std::vector<std::size_t>& sizes = {}) : offsets(sizes.size()) {
      for (const std::size_t size : sizes) counts.push_back(static_cast<int>(size));
      std::exclusive_scan(counts.begin(), counts.end(), offsets.begin(), 0);
    }

    std::vector<int> counts;
    std::vector<int> offsets;
  };

  /// Blocks if `request` is null.
  int run_or_start(const Call& c, Request* request) {
    using enum Operation;
    const auto call = [&](auto blocking, auto nonblocking, auto... arguments) {
      return request == nullptr ? blocking(arguments..., MPI_COMM_WORLD)
                                : nonblocking(arguments..., MPI_COMM_WORLD, request);
    };
    const auto n = static_cast<int>(c.count);
    MPI_Datatype type = MPI_FLOAT;
    switch (c.operation) {
      case allreduce:
        return call(MPI_Allreduce, MPI_Iallreduce, c.in == c.out ? MPI_IN_PLACE : c.in, c.out, n, type,
                    MPI_SUM);
      case reduce: return call(MPI_Reduce, MPI_Ireduce, c.in, c.out, n, type, MPI_SUM, 0);
      case broadcast: return call(MPI_Bcast, MPI_Ibcast, c.out, n, type, 0);
      case allgather: return call(MPI_Allgather, MPI_Iallgather, c.in, n, type, c.out, n, type);
      case reduce_scatter:
        return call(MPI_Reduce_scatter_block, MPI_Ireduce_scatter_block, c.in, c.out, n, type, MPI_SUM);
      case alltoall: return call(MPI_Alltoall, MPI_Ialltoall, c.in, n, type, c.out, n, type);
      case alltoallv:
        return call(MPI_Alltoallv, MPI_Ialltoallv, c.in, in_.counts.data(), in_.offsets.data(), type, c.out,
                    out_.counts.data(), out_.offsets.data(), type);
      case gather: return call(MPI_Gather, MPI_Igather, c.in, n, type, c.out, n, type, 0);
      case scatter: return call(MPI_Scatter, MPI_Iscatter, c.in, n, type, c.out, n, type, 0);
      case split: {
        MPI_Comm part = MPI_COMM_NULL;
        MPI_Comm_split(MPI_COMM_WORLD, 0, rank_, &part);
        MPI_Barrier(part);
        return MPI_Comm_free(&part);
      }
      default: return call(MPI_Barrier, MPI_Ibarrier);
    }
  }

  int rank_ = 0;
  int ranks_ = 0;
  Blocks in_;
  Blocks out_;
};

}  // namespace operations
