#include "transport/mpi/mpi_collectives.hpp"

#include <climits>
#include <vector>

#include "base/error.hpp"
#include "transport/mpi/mpi_call.hpp"

namespace tutti::transport {

using schedule::Collective;

namespace {

/// The MPI type of an element type. Throws InvalidArgument for half types.
MPI_Datatype mpi_type(DType type) {
  switch (type) {
    case DType::f32: return MPI_FLOAT;
    case DType::f64: return MPI_DOUBLE;
    case DType::i8: return MPI_INT8_T;
    case DType::u8: return MPI_UINT8_T;
    case DType::i32: return MPI_INT32_T;
    case DType::u32: return MPI_UINT32_T;
    case DType::i64: return MPI_INT64_T;
    case DType::u64: return MPI_UINT64_T;
    case DType::f16:
    case DType::bf16: break;
  }
  base::fail<InvalidArgument>("MPI has no type for {}", name_of(type));
}

MPI_Op mpi_op(Op op) {
  switch (op) {
    case Op::sum:
    case Op::average: return MPI_SUM;
    case Op::min: return MPI_MIN;
    case Op::max: return MPI_MAX;
    case Op::bit_and: return MPI_BAND;
    case Op::bit_or: return MPI_BOR;
    case Op::bit_xor: return MPI_BXOR;
    case Op::product: break;
  }
  return MPI_PROD;
}

int to_int(std::size_t count) {
  base::require(count <= INT_MAX, "MPI supports at most {} elements in a call, not {}", INT_MAX, count);
  return static_cast<int>(count);
}

/// The arguments of a call, converted to the types of MPI.
struct Arguments {
  explicit Arguments(const MpiCall& call)
      : in(call.in == call.out ? MPI_IN_PLACE : call.in),
        out(call.out),
        count(to_int(call.count)),
        type(mpi_type(call.type)),
        op(mpi_op(call.op)),
        root(call.root) {}

  const void* in;
  void* out;
  int count;
  MPI_Datatype type;
  MPI_Op op;
  int root;
};

/// A request of one of MPI's nonblocking collectives.
class Request final : public MpiRequest {
 public:
  bool test() override {
    int done = 0;
    mpi_check(MPI_Test(&request, &done, MPI_STATUS_IGNORE), "MPI_Test");
    return done != 0;
  }

  MPI_Request request = MPI_REQUEST_NULL;
};

/// The input argument of MPI_Reduce. For a call in place it is MPI_IN_PLACE on the root, and the buffer on
/// all other ranks.
const void* input_of_reduce(const MpiCall& call, MPI_Comm comm) {
  if (call.in != call.out) return call.in;
  int rank = 0;
  mpi_check(MPI_Comm_rank(comm, &rank), "MPI_Comm_rank");
  return rank == call.root ? MPI_IN_PLACE : call.in;
}

/// MPI's collectives on a communicator.
class Native final : public MpiCollectives {
 public:
  explicit Native(MPI_Comm comm) : comm_(comm) {}

  bool supports(DType type, std::size_t count) const override { return !is_half(type) && count <= INT_MAX; }

  void barrier() override { mpi_check(PMPI_Barrier(comm_), "MPI_Barrier"); }

  void run(const MpiCall& call) override {
    const Arguments a(call);
    switch (call.collective) {
      case Collective::allreduce:
        mpi_check(PMPI_Allreduce(a.in, a.out, a.count, a.type, a.op, comm_), "MPI_Allreduce");
        return;
      case Collective::reduce_scatter:
        mpi_check(PMPI_Reduce_scatter_block(call.in, a.out, a.count, a.type, a.op, comm_),
                  "MPI_Reduce_scatter_block");
        return;
      case Collective::allgather:
        mpi_check(PMPI_Allgather(call.in, a.count, a.type, a.out, a.count, a.type, comm_), "MPI_Allgather");
        return;
      case Collective::broadcast:
        mpi_check(MPI_Bcast(a.out, a.count, a.type, a.root, comm_), "MPI_Bcast");
        return;
      case Collective::reduce:
        mpi_check(PMPI_Reduce(input_of_reduce(call, comm_), a.out, a.count, a.type, a.op, a.root, comm_),
                  "MPI_Reduce");
        return;
      case Collective::alltoall:
        mpi_check(PMPI_Alltoall(call.in, a.count, a.type, a.out, a.count, a.type, comm_), "MPI_Alltoall");
        return;
      case Collective::gather:
        mpi_check(MPI_Gather(call.in, a.count, a.type, a.out, a.count, a.type, a.root, comm_), "MPI_Gather");
        return;
      case Collective::scatter:
        mpi_check(MPI_Scatter(call.in, a.count, a.type, a.out, a.count, a.type, a.root, comm_),
                  "MPI_Scatter");
        return;
      case Collective::allgatherv:
        set_blocks(a.count);
        mpi_check(
            MPI_Allgatherv(call.in, a.count, a.type, a.out, counts_.data(), starts_.data(), a.type, comm_),
            "MPI_Allgatherv");
        return;
      case Collective::alltoallv:
        set_blocks(a.count);
        mpi_check(MPI_Alltoallv(call.in, counts_.data(), starts_.data(), a.type, a.out, counts_.data(),
                                starts_.data(), a.type, comm_),
                  "MPI_Alltoallv");
        return;
      case Collective::reduce_scatterv:
        set_blocks(a.count);
        mpi_check(MPI_Reduce_scatter(call.in, a.out, counts_.data(), a.type, a.op, comm_),
                  "MPI_Reduce_scatter");
        return;
    }
  }

  void send_and_receive(const MpiCall& call, Rank to, Rank from) override {
    const Arguments a(call);
    mpi_check(MPI_Sendrecv(call.in, a.count, a.type, to, 0, a.out, a.count, a.type, from, 0, comm_,
                           MPI_STATUS_IGNORE),
              "MPI_Sendrecv");
  }

  std::unique_ptr<MpiRequest> start(const MpiCall& call) override {
    const Arguments a(call);
    auto started = std::make_unique<Request>();
    MPI_Request* const request = &started->request;
    switch (call.collective) {
      case Collective::allreduce:
        mpi_check(MPI_Iallreduce(a.in, a.out, a.count, a.type, a.op, comm_, request), "MPI_Iallreduce");
        break;
      case Collective::reduce_scatter:
        mpi_check(MPI_Ireduce_scatter_block(call.in, a.out, a.count, a.type, a.op, comm_, request),
                  "MPI_Ireduce_scatter_block");
        break;
      case Collective::allgather:
        mpi_check(MPI_Iallgather(call.in, a.count, a.type, a.out, a.count, a.type, comm_, request),
                  "MPI_Iallgather");
        break;
      case Collective::broadcast:
        mpi_check(MPI_Ibcast(a.out, a.count, a.type, a.root, comm_, request), "MPI_Ibcast");
        break;
      case Collective::reduce:
        mpi_check(
            MPI_Ireduce(input_of_reduce(call, comm_), a.out, a.count, a.type, a.op, a.root, comm_, request),
            "MPI_Ireduce");
        break;
      case Collective::alltoall:
        mpi_check(MPI_Ialltoall(call.in, a.count, a.type, a.out, a.count, a.type, comm_, request),
                  "MPI_Ialltoall");
        break;
      default: schedule::fail_without_backend(call.collective);
    }
    return started;
  }

 private:
  /// Describes one block of `count` elements for each rank. A repeated call keeps the arrays, as a program
  /// would.
  void set_blocks(int count) {
    if (!counts_.empty() && counts_.front() == count) return;
    int ranks = 0;
    mpi_check(MPI_Comm_size(comm_, &ranks), "MPI_Comm_size");
    starts_.resize(static_cast<std::size_t>(ranks));
    for (std::size_t rank = 0; rank < starts_.size(); ++rank)
      starts_[rank] = to_int(rank * static_cast<std::size_t>(count));
    counts_.assign(starts_.size(), count);
  }

  MPI_Comm comm_;
  std::vector<int> counts_;
  std::vector<int> starts_;
};

}  // namespace

std::unique_ptr<MpiCollectives> make_mpi_collectives(MPI_Comm comm) {
  return std::make_unique<Native>(comm);
}

}  // namespace tutti::transport
