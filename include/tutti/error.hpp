#pragma once

#include <stdexcept>
#include <string>

#include "tutti/export.hpp"

/// The exceptions of tutti. A collective that fails throws on all ranks of its communicator. An invalid
/// argument to a collective throws only on the rank that passed it.
///
///     try {
///       world.allreduce(gradients, tutti::Op::average);
///     } catch (const tutti::PeerLostError& error) {
///       std::fprintf(stderr, "%s\n", error.what());  // names the rank, its node and the operation
///       return 1;
///     }
namespace tutti {

/// Base class of all exceptions that tutti throws. what() says what failed and where (rank, node, operation,
/// tensor), the expected and actual values, and what to do next.
class TUTTI_API Error : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

/// An argument or option is invalid. A collective that throws it has sent nothing, and may be repeated.
class TUTTI_API InvalidArgument : public Error {
 public:
  using Error::Error;
};

/// Ranks called different operations, or the same operation with different counts, types, ops, roots or
/// names. Every rank gets this error from the mismatched call itself. The buffers are normally unchanged.
/// However, a gather, a scatter or an alltoallv may have written part of its output, and so may a broadcast,
/// an allgather or an alltoall whose ranks do not all share memory.
class TUTTI_API MismatchError : public Error {
 public:
  using Error::Error;
};

/// A rank of the communicator died or cannot be reached.
class TUTTI_API PeerLostError : public Error {
 public:
  using Error::Error;
};

/// An operation timed out. The environment variable TUTTI_TIMEOUT sets the timeout in seconds. If it is not
/// set, operations wait indefinitely, and after one minute print a warning that names the late rank.
class TUTTI_API TimeoutError : public Error {
 public:
  using Error::Error;
};

/// The operating system, a file or a device reported an error, such as too little shared memory.
class TUTTI_API SystemError : public Error {
 public:
  using Error::Error;
};

/// A rank has too little host or GPU memory for a Reducer or a Synchronizer. A failed allocation that does
/// not concern the other ranks may throw std::bad_alloc instead.
class TUTTI_API OutOfMemoryError : public SystemError {
 public:
  using SystemError::SystemError;
};

/// Training has diverged: parameters are no longer finite, a replica keeps moving far from the others, or a
/// gradient exceeds the range of its codec. All ranks get this error, except in an elastic run and in
/// asynchronous methods, where it may concern only some. The usual remedy is a smaller learning rate.
class TUTTI_API DivergenceError : public Error {
 public:
  using Error::Error;
};

}  // namespace tutti
