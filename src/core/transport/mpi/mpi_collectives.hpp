#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

#include "base/non_copyable.hpp"
#include "schedule/schedule.hpp"
#include "tutti/types.hpp"

namespace tutti::transport {

/// Arguments of one of MPI's collectives. Allreduce and reduce are called in place if `in` and `out` are
/// equal. For all others the buffers must not overlap.
struct MpiCall {
  schedule::Collective collective = schedule::Collective::allreduce;
  const void* in = nullptr;
  void* out = nullptr;
  /// Elements of the whole buffer, or of one block if schedule::is_by_rank(collective). Blocks are equal.
  std::size_t count = 0;
  DType type = DType::f32;
  Op op = Op::sum;  ///< average returns the sum, because MPI has no average
  Rank root = 0;
};

/// A nonblocking collective that was started. test() must have returned true before this object is destroyed.
class MpiRequest : private base::NonCopyable {
 public:
  virtual ~MpiRequest() = default;
  /// Returns whether the operation is complete. Not to be called again after that.
  virtual bool test() = 0;
};

/// The collectives of the MPI library on one communicator. Every rank makes the same calls in the same order.
/// A call is blocking on all ranks or on none.
class MpiCollectives : private base::NonCopyable {
 public:
  virtual ~MpiCollectives() = default;
  /// Whether MPI supports this type and count. It has no half types, and its counts are of type int.
  virtual bool supports(DType type, std::size_t count) const = 0;
  virtual void barrier() = 0;
  /// Blocks until the collective is complete. Throws InvalidArgument if MPI does not support the call, and
  /// Error if it fails.
  virtual void run(const MpiCall& call) = 0;
  /// Sends `call.in` to one rank while it receives `call.out` from another, with MPI_Sendrecv.
  virtual void send_and_receive(const MpiCall& call, Rank to, Rank from) = 0;
  /// Starts the nonblocking form of one of schedule::backend_collectives. Throws as run() does.
  virtual std::unique_ptr<MpiRequest> start(const MpiCall& call) = 0;
};

}  // namespace tutti::transport
