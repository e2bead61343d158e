#ifndef TUTTI_H
#define TUTTI_H

/// The C API of tutti, for C99, C++11 and every language that can call C. Link with -ltutti_c.
///
///     tutti_comm_t world;
///     if (tutti_init(NULL, &world) != TUTTI_SUCCESS) fail(tutti_last_error());
///     tutti_allreduce(gradient, gradient, count, TUTTI_F32, TUTTI_AVERAGE, world, NULL);
///     tutti_finalize();
///
/// Each function wraps the corresponding C++ function and has the same guarantees; see the headers in tutti/
/// for details. Conventions:
///
/// - **Results.** No function throws. After a failure, tutti_last_error() has the message.
/// - **Handles** are checked: a null or freed handle, or one that tutti has not created, gives
///   TUTTI_INVALID_ARGUMENT. A function that frees a handle takes its address, sets the handle to null, and
///   accepts a handle that is already null.
/// - **Structs** begin with their size. Initialize them with their macro, such as TUTTI_CALL_INIT, and then
///   set fields. Zero is the default of every field, and a null pointer to settings selects all defaults.
///   Structs and strings are copied. Flags are int32_t, and true unless 0.
/// - **Callbacks** get the `user` pointer of their struct. They return TUTTI_SUCCESS, or a result with which
///   the calling function then fails. The reducer or synchronizer cannot continue training afterwards.
///   Callbacks must not use longjmp.
/// - **Threads.** Only one thread at a time may use a handle, unless its function says otherwise.
/// - **The ABI is stable.** Later versions of libtutti_c.so.2 only add functions and constants, and append
///   fields to structs. An older library refuses a field that it does not know, unless that is zero.

// NOLINTBEGIN(modernize-*, readability-identifier-naming): this is C
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif
#pragma GCC visibility push(default)

// ---- Results and types

/// TUTTI_SUCCESS or an error code.
typedef int32_t tutti_result_t;

/// After MISMATCH, PEER_LOST or TIMEOUT in a collective, all later collectives on that communicator fail.
enum {
  TUTTI_SUCCESS = 0,
  TUTTI_INVALID_ARGUMENT = 1,  ///< an argument, a setting or a checkpoint is invalid
  TUTTI_MISMATCH = 2,          ///< ranks have made different calls
  TUTTI_PEER_LOST = 3,         ///< a rank has died, cannot be reached, or has aborted the communicator
  TUTTI_TIMEOUT = 4,           ///< an operation did not complete within its timeout
  TUTTI_SYSTEM_ERROR = 5,      ///< the operating system, a file or a device reported an error
  TUTTI_OUT_OF_MEMORY = 6,     ///< a rank lacks host or GPU memory
  TUTTI_OTHER_ERROR = 7,       ///< for example, an error of MPI, or a call in a forked child
  TUTTI_INTERNAL_ERROR = 8,    ///< a bug in tutti, or an exception from a callback
  TUTTI_DIVERGED = 9  ///< the model is no longer finite, or a gradient exceeds the range of its codec
};

/// Element types: F is floating, I signed and U unsigned, with the size in bits.
typedef int32_t tutti_dtype_t;

/// Values of tutti_dtype_t.
enum {
  TUTTI_F32 = 0,
  TUTTI_F64 = 1,
  TUTTI_F16 = 2,
  TUTTI_BF16 = 3,
  TUTTI_I8 = 4,
  TUTTI_U8 = 5,
  TUTTI_I32 = 6,
  TUTTI_U32 = 7,
  TUTTI_I64 = 8,
  TUTTI_U64 = 9
};

/// An element-wise reduction; see tutti::Op for rounding and overflow.
typedef int32_t tutti_op_t;

/// Values of tutti_op_t.
enum {
  TUTTI_SUM = 0,
  TUTTI_AVERAGE = 1,
  TUTTI_MIN = 2,
  TUTTI_MAX = 3,
  TUTTI_PRODUCT = 4,
  TUTTI_BIT_AND = 5,  ///< the three bitwise reductions take only integers
  TUTTI_BIT_OR = 6,
  TUTTI_BIT_XOR = 7,
  TUTTI_CUSTOM = 100  ///< the function `combine` of tutti_call_t; host memory only
};

/// The reduction order; see tutti::Order. Defaults to the TUTTI_ORDER variable, or else to LEVELS in host
/// memory and ANY on GPUs. With LEVELS, sums are deterministic for a given placement of ranks on nodes and
/// sites. With CANONICAL, they do not depend on the placement either.
typedef int32_t tutti_order_t;

/// Values of tutti_order_t.
enum { TUTTI_ORDER_DEFAULT = 0, TUTTI_ORDER_CANONICAL = 1, TUTTI_ORDER_ANY = 2, TUTTI_ORDER_LEVELS = 3 };

typedef struct tutti_comm* tutti_comm_t;              ///< handle to a tutti::Communicator
typedef struct tutti_work* tutti_work_t;              ///< handle to a tutti::Work
typedef struct tutti_reducer* tutti_reducer_t;        ///< handle to a tutti::Reducer
typedef struct tutti_sync* tutti_sync_t;              ///< handle to a tutti::Synchronizer
typedef struct tutti_membership* tutti_membership_t;  ///< handle to a tutti::Membership

/// The version of the library, as MAJOR.MINOR.PATCH.
const char* tutti_version(void);
/// The name of a result, such as "TUTTI_TIMEOUT". Never null.
const char* tutti_result_string(tutti_result_t result);
/// The message of this thread's last failed call, or "". Valid until its next failed call.
const char* tutti_last_error(void);

// ---- Initialization and shutdown

/// Settings for tutti_init(); see tutti::SessionOptions.
typedef struct {
  size_t struct_size;
  const char* emulate_link;  ///< a slower network, such as "100mbit,1ms"
  const int32_t* mpi_comm;   ///< the Fortran handle of an MPI communicator; see tutti_mpi.h
  int32_t ignore_tuning_profile;
  int32_t reserved;
} tutti_config_t;

#define TUTTI_CONFIG_INIT \
  { sizeof(tutti_config_t), 0, 0, 0, 0 }

/// Connects the processes started by mpirun, srun or torchrun, and returns the world communicator.
/// Collective. A process that was started alone is the only rank. Fails if tutti is already initialized.
///
/// A program that calls MPI itself must initialize MPI first, and finalize it after tutti_finalize().
tutti_result_t tutti_init(const tutti_config_t* config, tutti_comm_t* world);
/// Frees `world` and all communicators, reducers and synchronizers derived from it. Collective, so call
/// tutti_abort() instead after a local error.
tutti_result_t tutti_finalize(void);
/// Exits with `status`; under MPI, aborts the whole job. Returns only if tutti is not initialized.
tutti_result_t tutti_abort(int32_t status);

/// Describes a group of processes that need no launcher, because they find each other through the program's
/// key-value store.
typedef struct {
  size_t struct_size;
  int32_t rank;
  int32_t ranks;
  /// Stores a value, and replaces an earlier one. Groups that form at the same time need their own keys.
  tutti_result_t (*put)(void* user, const char* key, const void* value, size_t bytes);
  /// Looks up a key. `*value` must stay valid until the next callback. If the key is not set yet, leave
  /// `*bytes` at 0, and tutti will retry.
  tutti_result_t (*get)(void* user, const char* key, const void** value, size_t* bytes);
  tutti_result_t (*on_wait)(void* user);  ///< optional; called several times a second until all arrive
  void* user;
  /// Optional: the name or address of a node that all processes can reach. tutti uses the network that routes
  /// to this node.
  const char* common_host;
  double timeout;  ///< seconds, for joining and for each operation
} tutti_rendezvous_t;

#define TUTTI_RENDEZVOUS_INIT \
  { sizeof(tutti_rendezvous_t), 0, 0, 0, 0, 0, 0, 0, 0 }

/// Creates a group. Collective over its processes. Needs no tutti_init().
tutti_result_t tutti_join(const tutti_rendezvous_t* rendezvous, tutti_comm_t* comm);

/// Like tutti_comm_from_mpi() of tutti_mpi.h, for the Fortran handle of an MPI communicator. It serves
/// languages that cannot include that header: in Python, pass `comm.py2f()` of mpi4py.
tutti_result_t tutti_comm_from_mpi_handle(int32_t handle, tutti_comm_t* comm);

// ---- Communicators

/// This process's rank, from 0.
tutti_result_t tutti_comm_rank(tutti_comm_t comm, int32_t* rank);
/// The number of ranks in the communicator.
tutti_result_t tutti_comm_size(tutti_comm_t comm, int32_t* ranks);
/// The number of nodes that the ranks are on.
tutti_result_t tutti_comm_node_count(tutti_comm_t comm, int32_t* nodes);
/// The index of a rank's node. Nodes are numbered from 0, ordered by their lowest rank.
tutti_result_t tutti_comm_node_of(tutti_comm_t comm, int32_t rank, int32_t* node);
/// The rank of this process within its node, like LOCAL_RANK in torchrun.
tutti_result_t tutti_comm_local_rank(tutti_comm_t comm, int32_t* local_rank);
/// The payload that this rank has sent so far. Collectives in shared memory send no messages.
tutti_result_t tutti_comm_traffic(tutti_comm_t comm, uint64_t* messages, uint64_t* bytes);
/// Sets the timeout of later operations on this rank; 0 means none.
tutti_result_t tutti_comm_set_timeout(tutti_comm_t comm, double seconds);
/// Waits for all collectives that this rank has started, on the GPU too, and reports whether one has failed.
/// After calls on GPU buffers, it can be collective; see tutti::Communicator::wait_all().
tutti_result_t tutti_comm_wait_all(tutti_comm_t comm);
/// Aborts the communicator and all communicators split from it. Pending and later calls on this rank fail
/// with TUTTI_PEER_LOST, and so do the collectives of the other ranks. Any thread may call this function.
/// `reason` may be null.
tutti_result_t tutti_comm_abort(tutti_comm_t comm, const char* reason);
/// Like MPI_Comm_split, but `color` must not be negative. Collective. Free `part` with tutti_comm_free().
tutti_result_t tutti_comm_split(tutti_comm_t comm, int32_t color, int32_t key, tutti_comm_t* part);
/// Frees a result of tutti_comm_split(), tutti_comm_from_mpi() or tutti_join(), along with its reducers and
/// synchronizers, after waiting for its operations. Communicators that were split from it stay valid.
tutti_result_t tutti_comm_free(tutti_comm_t* comm);

/// Allocates zeroed symmetric memory, which the other ranks of the node can access directly, so that
/// collectives copy less. Collective, with the same size on all ranks. The memory may outlive the
/// communicator. For 0 bytes, the result is null.
tutti_result_t tutti_alloc(tutti_comm_t comm, size_t bytes, void** memory);
/// Frees a result of tutti_alloc(), or null. Not collective.
tutti_result_t tutti_free(void* memory);

// ---- Collectives
//
// All ranks make the same calls in the same order. Counts are in elements, and p is the number of ranks.
// Buffers are all in host memory or all on this rank's GPU. They do not overlap, except for a call in place.
// Functions with the prefix `i` are nonblocking; do not touch their buffers before tutti_wait().
//
// MPI_IN_PLACE may replace `in`, or `out` of the root of a scatter, and means what it means in MPI. With that
// constant, a reduce-scatter or an all-to-all needs host memory.

/// Optional settings of a collective; see tutti::CallOptions.
typedef struct {
  size_t struct_size;
  const char* name;       ///< tensor name for error messages; the same on all ranks
  const char* algorithm;  ///< such as "ring"; by default, tutti selects one
  double prescale;        ///< factor for each contribution to a floating-point reduction; 0 means 1
  /// The cudaStream_t on which a call on GPU buffers is ordered. Such a call can fail after it has returned;
  /// see tutti_comm_wait_all(). Without a stream, the buffers must be ready, and the host waits.
  void* stream;
  int32_t has_stream;  ///< needed only for the default stream, which is null
  tutti_order_t order;
  /// For TUTTI_CUSTOM: an associative function that replaces left[i] by left[i] op right[i], for `count`
  /// operands; see tutti::CustomOp. It may run on another thread, and must not call tutti. If it fails, the
  /// other ranks get TUTTI_PEER_LOST.
  tutti_result_t (*combine)(void* user, void* left, const void* right, size_t count);
  void* user;  ///< must stay valid until the call is complete
  /// For TUTTI_CUSTOM: the size of an operand in bytes, or 0 for the size of the call's type. The counts of
  /// the call are still in elements of that type, so pass structs as TUTTI_U8, with counts in bytes.
  size_t element_bytes;
  int32_t is_commutative;  ///< if 0, operands are combined in rank order
  int32_t reserved;
} tutti_call_t;

#define TUTTI_CALL_INIT \
  { sizeof(tutti_call_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// Reduces `count` elements over all ranks. In place if `in` is `out`.
tutti_result_t tutti_allreduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                               tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_allreduce().
tutti_result_t tutti_iallreduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                                tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work);
/// Like tutti_allreduce(), but only `root` gets the result. `out` may be null on other ranks.
tutti_result_t tutti_reduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                            int32_t root, tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_reduce().
tutti_result_t tutti_ireduce(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_op_t op,
                             int32_t root, tutti_comm_t comm, const tutti_call_t* options,
                             tutti_work_t* work);
/// Reduces p blocks of `count` elements, and gives block r to rank r. In place if `out` is that block of
/// `in`.
tutti_result_t tutti_reduce_scatter(const void* in, void* out, size_t count, tutti_dtype_t type,
                                    tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_reduce_scatter().
tutti_result_t tutti_ireduce_scatter(const void* in, void* out, size_t count, tutti_dtype_t type,
                                     tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options,
                                     tutti_work_t* work);
/// Like tutti_reduce_scatter(), but block r has counts[r] elements. Blocks have no gaps. All ranks pass the
/// same p counts.
tutti_result_t tutti_reduce_scatterv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                     tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_reduce_scatterv().
tutti_result_t tutti_ireduce_scatterv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                      tutti_op_t op, tutti_comm_t comm, const tutti_call_t* options,
                                      tutti_work_t* work);
/// Copies `data` from `root` to all ranks.
tutti_result_t tutti_broadcast(void* data, size_t count, tutti_dtype_t type, int32_t root, tutti_comm_t comm,
                               const tutti_call_t* options);
/// Nonblocking tutti_broadcast().
tutti_result_t tutti_ibroadcast(void* data, size_t count, tutti_dtype_t type, int32_t root, tutti_comm_t comm,
                                const tutti_call_t* options, tutti_work_t* work);
/// Collects `count` elements of each rank in the p blocks of `out`. In place if `in` is this rank's block.
tutti_result_t tutti_allgather(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                               const tutti_call_t* options);
/// Nonblocking tutti_allgather().
tutti_result_t tutti_iallgather(const void* in, void* out, size_t count, tutti_dtype_t type,
                                tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work);
/// Gathers counts[r] elements from each rank r into `out`, without gaps. All ranks pass the same p counts.
tutti_result_t tutti_allgatherv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_allgatherv().
tutti_result_t tutti_iallgatherv(const void* in, void* out, const size_t* counts, tutti_dtype_t type,
                                 tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work);
/// Sends block r of `in` to rank r, and receives block r of `out` from it. Blocks have `count` elements.
tutti_result_t tutti_alltoall(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                              const tutti_call_t* options);
/// Nonblocking tutti_alltoall().
tutti_result_t tutti_ialltoall(const void* in, void* out, size_t count, tutti_dtype_t type, tutti_comm_t comm,
                               const tutti_call_t* options, tutti_work_t* work);
/// Like tutti_alltoall(), but with p block sizes for each buffer. Blocks have no gaps. Host memory only.
tutti_result_t tutti_alltoallv(const void* in, const size_t* in_counts, void* out, const size_t* out_counts,
                               tutti_dtype_t type, tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_alltoallv().
tutti_result_t tutti_ialltoallv(const void* in, const size_t* in_counts, void* out, const size_t* out_counts,
                                tutti_dtype_t type, tutti_comm_t comm, const tutti_call_t* options,
                                tutti_work_t* work);
/// Like tutti_allgather(), but only `root` gets the result. `out` may be null on other ranks. Host memory
/// only.
tutti_result_t tutti_gather(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                            tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_gather().
tutti_result_t tutti_igather(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                             tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work);
/// Copies block r of the root's `in` to `out` on rank r. Blocks have `count` elements. `in` may be null on
/// other ranks. Host memory only.
tutti_result_t tutti_scatter(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                             tutti_comm_t comm, const tutti_call_t* options);
/// Nonblocking tutti_scatter().
tutti_result_t tutti_iscatter(const void* in, void* out, size_t count, tutti_dtype_t type, int32_t root,
                              tutti_comm_t comm, const tutti_call_t* options, tutti_work_t* work);
/// Waits until all ranks have called it.
tutti_result_t tutti_barrier(tutti_comm_t comm);
/// Nonblocking tutti_barrier().
tutti_result_t tutti_ibarrier(tutti_comm_t comm, tutti_work_t* work);

// ---- Point-to-point messages, in host memory
//
// They are independent of collectives. Any thread may send and receive, unless the program has initialized
// MPI below MPI_THREAD_MULTIPLE. Messages with the same tag arrive in order.

/// As the `from` argument of a receive: matches any sender.
enum { TUTTI_ANY_SOURCE = -1 };

/// Optional settings of a send or receive.
typedef struct {
  size_t struct_size;
  double timeout;   ///< seconds; overrides the communicator's timeout; INFINITY means none
  int32_t* source;  ///< a receive stores the rank of the sender here
  size_t* count;    ///< a receive stores the number of elements here, and then accepts a shorter message
} tutti_message_t;

#define TUTTI_MESSAGE_INIT \
  { sizeof(tutti_message_t), 0, 0, 0 }

/// Sends `count` elements to rank `to`. The message is still delivered after a timeout.
tutti_result_t tutti_send(const void* data, size_t count, tutti_dtype_t type, int32_t to, uint32_t tag,
                          tutti_comm_t comm, const tutti_message_t* options);
/// Nonblocking tutti_send(). The data is sent or copied before it returns.
tutti_result_t tutti_isend(const void* data, size_t count, tutti_dtype_t type, int32_t to, uint32_t tag,
                           tutti_comm_t comm, const tutti_message_t* options, tutti_work_t* work);
/// Receives the next message with this tag. A message of a different size gives TUTTI_MISMATCH. After a
/// timeout, the next receive gets the message.
tutti_result_t tutti_recv(void* data, size_t count, tutti_dtype_t type, int32_t from, uint32_t tag,
                          tutti_comm_t comm, const tutti_message_t* options);
/// Nonblocking tutti_recv().
tutti_result_t tutti_irecv(void* data, size_t count, tutti_dtype_t type, int32_t from, uint32_t tag,
                           tutti_comm_t comm, const tutti_message_t* options, tutti_work_t* work);

// ---- Nonblocking operations. A null handle counts as complete.

/// Waits for an operation, frees its handle, and returns its result.
tutti_result_t tutti_wait(tutti_work_t* work);
/// If the operation has ended, sets `done` to 1 and does what tutti_wait() does. Otherwise sets it to 0.
tutti_result_t tutti_test(tutti_work_t* work, int32_t* done);
/// Calls tutti_wait() for all handles, and returns the first failure.
tutti_result_t tutti_waitall(size_t count, tutti_work_t* works);
/// Frees a handle and discards its result. Waits for a collective and cancels a receive; a send is still
/// delivered.
tutti_result_t tutti_work_free(tutti_work_t* work);

// ---- Reducer: averages the fp32 gradients of a model, bucket by bucket, while backward runs
//
// In each step, write each gradient to the buffer from tutti_reducer_gradient() and call
// tutti_reducer_ready(). tutti_reducer_finish() leaves the averages in those buffers. `parameter` is an index
// into the array passed to tutti_reducer_create().

/// One tensor of the model; see tutti::Reducer::Parameter.
typedef struct {
  size_t struct_size;
  const char* name;      ///< by default, its index
  size_t count;          ///< number of elements
  size_t rows;           ///< row count of a row-major matrix, for codecs such as powersgd; else 0
  int32_t uncompressed;  ///< exempts it from the codec
  int32_t sparse;        ///< each step changes few rows; see tutti_reducer_add_rows()
} tutti_parameter_t;

#define TUTTI_PARAMETER_INIT \
  { sizeof(tutti_parameter_t), 0, 0, 0, 0, 0 }

/// What happens if a parameter has no gradient on this rank. With ZERO, the gradient counts as zero. SKIP
/// does the same, and tutti_reducer_has_gradient() tells whether any rank had a gradient. With ERROR,
/// tutti_reducer_finish() fails on all ranks.
enum { TUTTI_MISSING_ZERO = 0, TUTTI_MISSING_SKIP = 1, TUTTI_MISSING_ERROR = 2 };

/// Settings of a reducer; see tutti::ReducerOptions. All ranks need the same settings, except for the stream.
typedef struct {
  size_t struct_size;
  const char* codec;          ///< such as "int8" or "topk:density=0.01"; by default, none
  uint64_t seed;              ///< for stochastic rounding
  size_t bucket_bytes;        ///< by default at least 4 MiB in host memory, and 25 MiB on GPUs
  size_t first_bucket_bytes;  ///< by default 1 MiB
  size_t shards;              ///< micro-batches per batch, for results independent of the rank count
  const char* algorithm;      ///< as in tutti_call_t
  void* stream;               ///< as in tutti_call_t; the gradients are then on the current GPU
  int32_t has_stream;
  tutti_order_t order;
  int32_t sum;                ///< sums the gradients instead of averaging them
  int32_t missing_gradients;  ///< TUTTI_MISSING_…
  int32_t uneven_inputs;      ///< permits tutti_reducer_finish_without_data()
  int32_t reserved;
} tutti_reducer_config_t;

#define TUTTI_REDUCER_CONFIG_INIT \
  { sizeof(tutti_reducer_config_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// Creates a reducer for `count` parameters, listed in forward-pass order. Collective.
tutti_result_t tutti_reducer_create(tutti_comm_t comm, const tutti_parameter_t* parameters, size_t count,
                                    const tutti_reducer_config_t* config, tutti_reducer_t* reducer);
/// Frees the reducer, including its gradient buffers.
tutti_result_t tutti_reducer_free(tutti_reducer_t* reducer);
/// Returns a parameter's gradient buffer, which is valid until tutti_reducer_free().
tutti_result_t tutti_reducer_gradient(tutti_reducer_t reducer, size_t parameter, float** values);
/// All gradients that are not sparse, in the order of the parameters.
tutti_result_t tutti_reducer_buffer(tutti_reducer_t reducer, float** values, size_t* count);
/// Sets all gradients to zero, for a step that accumulates them.
tutti_result_t tutti_reducer_clear(tutti_reducer_t reducer);
/// Marks a gradient as ready. Do not access it until tutti_reducer_finish() returns.
tutti_result_t tutti_reducer_ready(tutti_reducer_t reducer, size_t parameter);
/// Copies gradients from the program's own buffers. For each i below `count`, writes `scale` times sources[i]
/// to the gradient of parameters[i], and marks that gradient as ready.
tutti_result_t tutti_reducer_pack(tutti_reducer_t reducer, const size_t* parameters,
                                  const float* const* sources, size_t count, float scale);
/// Copies `scale` times the reduced gradient of parameters[i] to targets[i], for each i below `count`. Call
/// it after tutti_reducer_finish().
tutti_result_t tutti_reducer_unpack(tutti_reducer_t reducer, const size_t* parameters, float* const* targets,
                                    size_t count, float scale);
/// Accumulates into a sparse gradient. `values` holds one full row per index in `rows`, `value_count`
/// elements in total.
tutti_result_t tutti_reducer_add_rows(tutti_reducer_t reducer, size_t parameter, const uint32_t* rows,
                                      size_t row_count, const float* values, size_t value_count);
/// The reduced rows of a sparse gradient, in ascending order. Valid until the next step ends.
tutti_result_t tutti_reducer_rows(tutti_reducer_t reducer, size_t parameter, const uint32_t** rows,
                                  size_t* row_count, const float** values);
/// Starts the allreduce of the last bucket, which would otherwise start in tutti_reducer_finish(). Does not
/// wait. All gradients must be ready.
tutti_result_t tutti_reducer_start_all(tutti_reducer_t reducer);
/// Ends a step, and waits for all buckets. Collective.
tutti_result_t tutti_reducer_finish(tutti_reducer_t reducer);
/// Joins a step after this rank has run out of data, like DDP's Join. `has_result` is 0 once all ranks are
/// out of data.
tutti_result_t tutti_reducer_finish_without_data(tutti_reducer_t reducer, int32_t* has_result);
/// The number of ranks that had data in the last step.
tutti_result_t tutti_reducer_active_ranks(tutti_reducer_t reducer, int32_t* ranks);
/// Whether any rank had a gradient for this parameter in the last step. Always 1 without TUTTI_MISSING_SKIP.
tutti_result_t tutti_reducer_has_gradient(tutti_reducer_t reducer, size_t parameter, int32_t* has_gradient);
/// The number of buckets, which bounds the index for tutti_reducer_bucket_time().
tutti_result_t tutti_reducer_bucket_count(tutti_reducer_t reducer, size_t* count);
/// The size in bytes of a bucket of the last step, and the seconds that tutti_reducer_finish() waited for it.
tutti_result_t tutti_reducer_bucket_time(tutti_reducer_t reducer, size_t bucket, size_t* bytes,
                                         double* exposed_seconds);
/// Returns the codec state for a checkpoint; rank 0 gets the state of all ranks. Collective, between steps.
/// The bytes are a safetensors file; see tutti::State. The reducer owns them, and they are valid until its
/// next save.
tutti_result_t tutti_reducer_save(tutti_reducer_t reducer, const void** state, size_t* bytes);
/// Resumes from a checkpoint. Every rank passes its own state or rank 0's, which works for any rank count.
/// Collective. If any state is corrupt or belongs to other parameters, all ranks get TUTTI_INVALID_ARGUMENT.
tutti_result_t tutti_reducer_restore(tutti_reducer_t reducer, const void* state, size_t bytes);
/// Like tutti_reducer_save(), but for this rank's state only, without communication.
tutti_result_t tutti_reducer_save_local(tutti_reducer_t reducer, const void** state, size_t* bytes);
/// Resumes from tutti_reducer_save_local(), without communication. The number of ranks must be the same.
tutti_result_t tutti_reducer_restore_local(tutti_reducer_t reducer, const void* state, size_t bytes);
/// Returns the range [first, last) of the micro-batches that a rank computes. Their total number, `shards`,
/// must be a power of two, and at least `ranks`.
tutti_result_t tutti_shards_of_rank(size_t shards, int32_t rank, int32_t ranks, size_t* first, size_t* last);

// ---- Membership: elastic runs, in which workers (members) fail and join; see docs/guides/fault-tolerance.md

/// Settings of an elastic run; see tutti::MembershipOptions.
typedef struct {
  size_t struct_size;
  const char* store;       ///< a shared directory, "etcd://HOST:PORT/PREFIX" or "etcds://…"
  const char* identity;    ///< describes the run; a process whose identity differs is rejected
  int32_t min_ranks;       ///< by default 1; if there are fewer workers, they wait for more
  int32_t max_ranks;       ///< by default no limit; further workers wait as spares
  int32_t expected_ranks;  ///< number of workers launched together; startup waits for them
  int32_t reserved;
  /// Seconds after which an unresponsive rank is dropped. Default: TUTTI_TIMEOUT if set, otherwise 300.
  double timeout;
  /// Seconds after which an unreachable node is presumed dead. Default: TUTTI_HOST_TIMEOUT if set, otherwise
  /// 20.
  double host_timeout;
  /// Called periodically while this process waits for the next generation, which is the next set of workers
  /// that train together. `has_too_few` means that fewer than `min_ranks` are left, which is a good time to
  /// save a checkpoint.
  tutti_result_t (*on_wait)(void* user, int32_t has_too_few);
  void* user;
} tutti_membership_config_t;

#define TUTTI_MEMBERSHIP_CONFIG_INIT \
  { sizeof(tutti_membership_config_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// Creates a membership. The call does not wait for other workers, and needs no tutti_init(). Pass the result
/// to tutti_sync_create_elastic(), or call tutti_membership_next() yourself.
tutti_result_t tutti_membership_create(const tutti_membership_config_t* config,
                                       tutti_membership_t* membership);
/// Leaves the run, and frees all communicators, reducers and synchronizers derived from the membership.
tutti_result_t tutti_membership_free(tutti_membership_t* membership);
/// Forms the next generation. Frees the current communicator and everything derived from it, and returns the
/// new communicator, or null if the run is over. Call it again when a collective fails with TUTTI_PEER_LOST
/// or TUTTI_TIMEOUT. The process with the highest `step` becomes rank 0, and the others must copy its state.
tutti_result_t tutti_membership_next(tutti_membership_t membership, uint64_t step, tutti_comm_t* comm);
/// Whether a worker is waiting to join. Sum the flag over the ranks in each step, and call
/// tutti_membership_next() on all ranks if the sum is not 0.
tutti_result_t tutti_membership_someone_waits(tutti_membership_t membership, int32_t* waits);
/// Ends the run for all workers. If `is_complete` is 0, workers that start later can resume the run.
/// Collective. `has_ended` is 0 if a newer generation has replaced this one.
tutti_result_t tutti_membership_end(tutti_membership_t membership, int32_t is_complete, int32_t* has_ended);
/// Whether the run has ended and was marked complete.
tutti_result_t tutti_membership_is_complete(tutti_membership_t membership, int32_t* is_complete);
/// Whether this worker has left the run for good; see tutti::Membership::has_left().
tutti_result_t tutti_membership_has_left(tutti_membership_t membership, int32_t* has_left);
/// Aborts the current generation. Unlike tutti_comm_abort(), this function is safe while another thread forms
/// the next generation.
tutti_result_t tutti_membership_abort(tutti_membership_t membership, const char* reason);
/// This process's rank in the current generation, or 0 outside a generation.
tutti_result_t tutti_membership_rank(tutti_membership_t membership, int32_t* rank);
/// The number of ranks in the current generation, or 1 outside a generation.
tutti_result_t tutti_membership_size(tutti_membership_t membership, int32_t* ranks);
/// The number of the current generation, starting at 1.
tutti_result_t tutti_membership_generation(tutti_membership_t membership, uint64_t* generation);
/// A sentence describing who left and who joined. Valid until the next generation.
tutti_result_t tutti_membership_change(tutti_membership_t membership, const char** change);

// ---- Synchronizer: trains the program's model by any method of docs/reference/methods.md
//
// Here, check() prints tutti_last_error() and exits unless its argument is TUTTI_SUCCESS.
//
//     tutti_request_t step = TUTTI_REQUEST_INIT;
//     check(tutti_sync_resume(sync, "run", NULL, 0));
//     while (check(tutti_sync_begin(sync, 1000, &step)), step.kind == TUTTI_GRADIENT) {
//       backward(step.batch, step.rank, step.ranks);  // this rank's part of the global batch
//       check(tutti_sync_reduce(sync, &step));
//       if (step.kind == TUTTI_UPDATE) optimizer_step(step.rate_factor * learning_rate, step.update);
//     }
//     check(tutti_sync_checkpoint(sync, "run", NULL, 0));
//     check(tutti_sync_finish(sync));

/// Roles of tensors; see tutti::Synchronizer::Role. All ranks copy a buffer, such as a codebook, from one
/// rank. A statistic, such as a running variance, is averaged only for an evaluation and at the end of the
/// run.
enum {
  TUTTI_PARAMETER = 0,
  TUTTI_BUFFER = 1,
  TUTTI_MOMENTUM = 2,
  TUTTI_SECOND_MOMENT = 3,
  TUTTI_STATISTIC = 4
};

/// One of the program's tensors; see tutti::Synchronizer::Tensor.
typedef struct {
  size_t struct_size;
  void* values;      ///< must outlive the synchronizer; if null, the callbacks `read` and `write` are used
  size_t count;      ///< number of elements
  const char* name;  ///< by default, its index
  size_t rows;       ///< as in tutti_parameter_t
  int32_t role;      ///< TUTTI_PARAMETER by default
  int32_t uncompressed;  ///< exempts it from the codec
  /// With local:fragments=F, the part of the model that this parameter is exchanged with, from 0 to F - 1. If
  /// all are 0, tutti cuts the model into fragments of equal size.
  size_t fragment;
  /// TUTTI_F32 by default, TUTTI_BF16 or TUTTI_F16. It also applies to a tensor that callbacks read and
  /// write.
  tutti_dtype_t type;
  int32_t reserved;
  /// The program's own gradient buffer for a parameter, with `count` elements, in host or GPU memory. tutti
  /// reads the gradient from this buffer and writes the result back. If null, the program must use
  /// tutti_sync_gradient().
  void* gradient;
  /// The element type of `gradient`, which is `type` by default.
  tutti_dtype_t gradient_type;
  /// Set this flag to select TUTTI_F32 as `gradient_type`, because that constant is 0 and otherwise means the
  /// default.
  int32_t has_gradient_type;
} tutti_tensor_t;

#define TUTTI_TENSOR_INIT \
  { sizeof(tutti_tensor_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// Settings of a synchronizer; see tutti::SyncOptions. All ranks need the same settings, except for the
/// callbacks, which run on the calling thread.
typedef struct {
  size_t struct_size;
  const char* method;                     ///< such as "local:period=16"; by default "bsp"
  const char* codec;                      ///< compresses what the method sends; overrides reducer->codec
  uint64_t steps;                         ///< planned step count, or 0 if unknown
  const tutti_reducer_config_t* reducer;  ///< buckets, micro-batches, reduction order, seed and stream
  size_t totals;                          ///< number of values, such as the loss, summed with gradients
  /// The limit, in bytes, for the results that a straggler has queued. 0 derives it from the available
  /// memory.
  size_t max_queued_bytes;
  int32_t even_data;          ///< promises that no rank runs out of data early, which saves a small message
  int32_t measures_distance;  ///< enables `distance` in tutti_sync_statistics_t
  /// Reads `count` elements, starting at `offset`, from a tensor without `values`.
  tutti_result_t (*read)(void* user, size_t tensor, size_t offset, float* to, size_t count);
  /// The counterpart of `read`.
  tutti_result_t (*write)(void* user, size_t tensor, size_t offset, const float* from, size_t count);
  /// For elastic runs: serializes application state that is not in the tensors, including the optimizer state
  /// if `with_optimizer` is set. The bytes must stay valid until the next callback.
  tutti_result_t (*pack_state)(void* user, int32_t with_optimizer, const void** state, size_t* bytes);
  /// Restores what `pack_state` serialized. Set both or neither.
  tutti_result_t (*unpack_state)(void* user, const void* state, size_t bytes);
  /// Called on rank 0 with a line of JSON for each decision that depended on timing. These lines form the
  /// journal.
  tutti_result_t (*on_journal)(void* user, const char* line);
  void* user;
  const char* replay;             ///< a journal to replay, as newline-terminated lines
  const char* registry_identity;  ///< common to all clients of a registry; by default, names and sizes
  double adam_beta1;  ///< see tutti::SyncOptions::adam_betas; leave both at 0 for another optimizer
  double adam_beta2;
} tutti_sync_config_t;

#define TUTTI_SYNC_CONFIG_INIT \
  { sizeof(tutti_sync_config_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// Kinds of request.
enum {
  TUTTI_DONE = 0,      ///< on all ranks: the run has reached `until`, or a rank has asked to stop
  TUTTI_GRADIENT = 1,  ///< compute the gradient of a batch
  TUTTI_UPDATE = 2,    ///< take an optimizer step
  TUTTI_SKIP = 3       ///< from tutti_sync_reduce(): a failure has interrupted this step; skip the optimizer
};

/// What the program must do next; see tutti::Synchronizer::Request.
typedef struct {
  size_t struct_size;
  int32_t kind;    ///< TUTTI_DONE, TUTTI_GRADIENT, TUTTI_UPDATE or TUTTI_SKIP
  int32_t blocks;  ///< whether the next call may wait for other ranks
  /// The concatenated gradients of all parameters. Only tutti_sync_next() and tutti_sync_next_without_data()
  /// set this field. Write the gradients here for TUTTI_GRADIENT, and read them for TUTTI_UPDATE, except for
  /// tensors that have their own `gradient`.
  ///
  /// The pointer is null in a step that this rank takes alone, whose gradients are not sent and can stay in
  /// the caller's own buffers. If `reducer->sum` is set, use the buffer of tutti_sync_gradients() in such a
  /// step instead.
  float* gradients;
  double rate_factor;  ///< multiply the learning rate of this update by this factor
  uint64_t batch;      ///< index of the batch on this rank, from 0
  uint64_t step;       ///< completed steps of the run; can repeat or jump if ranks run at their own speed
  uint64_t update;     ///< number of this optimizer step, from 1
  /// The number of ranks that share the gradients and totals in a local step. It is above 1 if the ranks of a
  /// node or site train one replica together, which "auto" may choose.
  uint64_t replica_ranks;
  int32_t rank;   ///< this rank's part of the global batch; see tutti::Synchronizer::Request::rank
  int32_t ranks;  ///< the number of parts of the global batch
} tutti_request_t;

#define TUTTI_REQUEST_INIT \
  { sizeof(tutti_request_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// One rank's measurements; see tutti::SyncStatistics.
typedef struct {
  size_t struct_size;
  uint64_t exchanges;   ///< how often results of other ranks were merged
  uint64_t sent_bytes;  ///< payload of this rank's messages
  double staleness;     ///< age in steps of the last merged contributions; NaN if unknown
  double distance;      ///< |replica - mean| / |mean| before the last merge; NaN unless it is measured
  double pace;          ///< the fraction of the run's steps that this rank now takes
  uint64_t drops;       ///< how often this rank's replica has diverged, and was reset to the global model
  const char* plan;     ///< what the method "auto" now runs, or ""; valid until the next call for statistics
  uint64_t exchanges_due;      ///< the number of exchanges that the method has scheduled
  uint64_t exchanges_dropped;  ///< the number of exchanges that were interrupted or discarded
  double shortfall;            ///< the mean factor by which scale-rate=on scales Adam's learning rate
} tutti_sync_statistics_t;

#define TUTTI_SYNC_STATISTICS_INIT \
  { sizeof(tutti_sync_statistics_t), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0 }

/// How to change an optimizer that is tuned for uncompressed, synchronous steps; see tutti::Advice.
typedef struct {
  size_t struct_size;
  double rate_factor;        ///< multiplies the learning rate
  const char* reason;        ///< empty if nothing needs to change; valid until the process ends
  int32_t without_momentum;  ///< SGD should run without momentum; the factor is then meant only for SGD
  int32_t reserved;          ///< always 0
} tutti_advice_t;

#define TUTTI_ADVICE_INIT \
  { sizeof(tutti_advice_t), 0, 0, 0, 0 }

/// Fills in `advice`, which must be initialized with TUTTI_ADVICE_INIT, for a codec such as "topk". Any
/// thread may call it, also before tutti_init().
tutti_result_t tutti_codec_advice(const char* codec, tutti_advice_t* advice);
/// Like tutti_codec_advice(), for a method such as "async". If you also use a codec, multiply the two
/// factors.
tutti_result_t tutti_method_advice(const char* method, tutti_advice_t* advice);

/// Creates a synchronizer, and broadcasts rank 0's parameters and buffers. List the tensors in forward-pass
/// order. Collective.
tutti_result_t tutti_sync_create(tutti_comm_t comm, const tutti_tensor_t* tensors, size_t count,
                                 const tutti_sync_config_t* config, tutti_sync_t* sync);
/// Like tutti_sync_create(), but for an elastic run. The method must be "bsp", "local" or "auto", and
/// `membership` must not have been used before. The first step joins the run and receives its state. Later
/// steps continue automatically when workers fail or join. Select each batch by the `batch`, `rank` and
/// `ranks` of the request.
tutti_result_t tutti_sync_create_elastic(tutti_membership_t membership, const tutti_tensor_t* tensors,
                                         size_t count, const tutti_sync_config_t* config, tutti_sync_t* sync);
/// Frees the synchronizer. Without a prior tutti_sync_finish(), ranks that are still training get an error,
/// at the latest when this rank makes another collective call or frees its communicator.
tutti_result_t tutti_sync_free(tutti_sync_t* sync);
/// Completes the previous step, which may modify the tensors, and begins the next one: `request` becomes
/// TUTTI_GRADIENT or TUTTI_DONE. `until` is the step at which to return TUTTI_DONE, or UINT64_MAX for no
/// limit, and must be the same on all ranks. To continue afterwards, call again with a larger `until`.
tutti_result_t tutti_sync_begin(tutti_sync_t sync, uint64_t until, tutti_request_t* request);
/// Call this function after the backward pass. When it returns, the gradient buffers contain the gradients
/// that the optimizer must apply, and `request` is TUTTI_UPDATE or TUTTI_SKIP.
tutti_result_t tutti_sync_reduce(tutti_sync_t sync, tutti_request_t* request);
/// Saves all tensors, the state of the method, and `bytes` bytes of the program's own `state`, which may be
/// null. Collective; call it between steps. See tutti::Synchronizer::checkpoint().
tutti_result_t tutti_sync_checkpoint(tutti_sync_t sync, const char* directory, const void* state,
                                     size_t bytes);
/// Continues from the newest checkpoint in `directory`, and changes nothing if there is none. Afterwards,
/// tutti_sync_step() returns the step at which the run continues. Unless `state` is null, it receives the
/// program's own state, which must have been saved with the same number of `bytes`. Collective. See
/// tutti::Synchronizer::resume().
tutti_result_t tutti_sync_resume(tutti_sync_t sync, const char* directory, void* state, size_t bytes);
/// The general form of tutti_sync_begin() and tutti_sync_reduce(), which some research methods need. It
/// completes the previous request and returns the next one, which can be of any kind but TUTTI_SKIP.
tutti_result_t tutti_sync_next(tutti_sync_t sync, uint64_t until, tutti_request_t* request);
/// Call this instead of tutti_sync_begin() or tutti_sync_next() once this rank is out of data. It requests
/// only optimizer steps.
tutti_result_t tutti_sync_next_without_data(tutti_sync_t sync, uint64_t until, tutti_request_t* request);
/// One parameter's gradient buffer. Valid until the next request.
tutti_result_t tutti_sync_gradient(tutti_sync_t sync, size_t tensor, float** values);
/// The gradients of all parameters, concatenated. Valid until the next request.
tutti_result_t tutti_sync_gradients(tutti_sync_t sync, float** values, size_t* count);
/// The `totals` values that are reduced with the gradients. Valid until the next request.
tutti_result_t tutti_sync_totals(tutti_sync_t sync, float** values);
/// Marks a gradient as ready, to overlap its reduction with backward. Optional unless `shards` is set.
tutti_result_t tutti_sync_ready(tutti_sync_t sync, size_t tensor);
/// Sets this rank's batch size and the global batch size, in samples. They determine the weight of this
/// replica in an average; see tutti::Synchronizer::set_batch_size().
tutti_result_t tutti_sync_set_batch_size(tutti_sync_t sync, uint64_t own, uint64_t global);
/// Sets the learning rate of this and later updates. Only the registry method with `proximal` needs it.
tutti_result_t tutti_sync_set_learning_rate(tutti_sync_t sync, float rate);
/// Whether the other ranks have moved on, so that the requested gradient is no longer needed. Waits up to
/// `wait_seconds` for that to happen.
tutti_result_t tutti_sync_is_late(tutti_sync_t sync, double wait_seconds, int32_t* is_late);
/// Asks all ranks to stop at their next exchange. Any rank may call it alone, but not in a signal handler.
tutti_result_t tutti_sync_request_stop(tutti_sync_t sync);
/// Whether the last TUTTI_DONE was caused by tutti_sync_request_stop().
tutti_result_t tutti_sync_is_stopped(tutti_sync_t sync, int32_t* is_stopped);
/// Completed steps of the run; equal on all ranks after TUTTI_DONE.
tutti_result_t tutti_sync_step(tutti_sync_t sync, uint64_t* completed_steps);
/// Whether the results of the method depend on the speed of ranks and network.
tutti_result_t tutti_sync_depends_on_time(tutti_sync_t sync, int32_t* depends);

/// Results of tutti_sync_replicas().
enum { TUTTI_REPLICAS_IDENTICAL = 0, TUTTI_OPTIMIZERS_DIFFER = 1, TUTTI_PARAMETERS_DIFFER = 2 };

/// Whether parameters or optimizer states differ between ranks after TUTTI_DONE.
tutti_result_t tutti_sync_replicas(tutti_sync_t sync, int32_t* replicas);
/// Fills in `statistics`, which must be initialized with TUTTI_SYNC_STATISTICS_INIT.
tutti_result_t tutti_sync_statistics(tutti_sync_t sync, tutti_sync_statistics_t* statistics);
/// Writes the mean of the replicas to the tensors of all ranks, for an evaluation. Collective, between steps.
/// In an elastic run, the tensors stay unchanged.
tutti_result_t tutti_sync_use_averaged_model(tutti_sync_t sync);
/// Restores this rank's own replica after tutti_sync_use_averaged_model(). Call it before the next step.
tutti_result_t tutti_sync_use_own_model(tutti_sync_t sync);
/// Ends the run, and leaves the averaged model in the tensors of all ranks. Collective.
/// An elastic run that ends before its planned `steps` can be resumed.
tutti_result_t tutti_sync_finish(tutti_sync_t sync);
/// Leaves an elastic run at once, for example after a preemption notice. The other workers continue. Call
/// this function after TUTTI_DONE, or before computing a gradient. tutti_sync_save() still works afterwards.
/// Inside the membership's `on_wait`, the call ends the wait instead, and the program then sees a stop.
tutti_result_t tutti_sync_leave(tutti_sync_t sync);
/// Returns the state that this rank must save in addition to its model and optimizer. Collective, after
/// TUTTI_DONE. The bytes are a safetensors file; see tutti::State. The synchronizer owns them, and they are
/// valid until its next save.
///
/// With `portable`, rank 0's state can be restored on any number of ranks and with any method. A portable
/// state omits per-rank entries, so save it together with the model from tutti_sync_use_averaged_model().
tutti_result_t tutti_sync_save(tutti_sync_t sync, int32_t portable, const void** state, size_t* bytes);
/// Resumes from a saved state. Create the synchronizer and load the model and optimizer first. Collective. If
/// any state is corrupt or does not match this run, all ranks get TUTTI_INVALID_ARGUMENT.
tutti_result_t tutti_sync_restore(tutti_sync_t sync, const void* state, size_t bytes);

#pragma GCC visibility pop
#ifdef __cplusplus
}
#endif
// NOLINTEND(modernize-*, readability-identifier-naming)

#endif
