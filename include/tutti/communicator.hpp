#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "tutti/buffer.hpp"
#include "tutti/error.hpp"
#include "tutti/export.hpp"
#include "tutti/types.hpp"

/// Collective operations among the ranks of a communicator. They correspond to those of MPI, but take spans,
/// count elements in size_t, and report a failed operation as an exception on every rank:
///
///     tutti::Communicator& world = session.world();
///     world.allreduce(std::span(loss), tutti::Op::average);  // blocking, in place
///     world.allreduce(std::span<const float>(mine), std::span(sums), tutti::Op::sum);  // out of place
///     tutti::Work work = world.allreduce_async(std::span(gradients), tutti::Op::average);
///     compute_something_else();
///     work.wait();  // now `gradients` contains the averages
namespace tutti {

/// Order in which a reduction adds the contributions of the ranks. Floating-point sums depend on it.
enum class Order : std::uint8_t {
  canonical,  ///< a fixed binary tree over rank numbers: equal bits for every algorithm and message size
  any         ///< the fastest order; results may differ in the last bits
};

/// Optional settings of a collective call. All fields but `stream` must be the same on every rank.
struct CallOptions {
  /// Name of the tensor, for error messages. The text is copied.
  std::string_view name = {};
  /// Factor for the contribution of each rank, applied in the accumulator type before the reduction. It needs
  /// a floating element type. Only allreduce, reduce_scatter and reduce accept a factor other than 1.
  double prescale = 1.0;
  /// Order of additions. If empty, it is that of TUTTI_ORDER. If that is not set either, it is canonical for
  /// host memory and any for GPU buffers, which can then use NCCL's own collectives.
  std::optional<Order> order = {};
  /// Algorithm to use, such as "ring" or "mpi". If empty, tutti selects one. A named algorithm is used even
  /// if it does not add in canonical order. `tutti verify` lists the names. The text need not outlive the
  /// call.
  std::string_view algorithm = {};
  /// CUDA stream (a cudaStream_t) of a call on GPU buffers. The operation starts after the work that is on
  /// the stream. Work put on the stream after the call, or after wait(), sees the result without
  /// synchronizing. The host waits until all ranks have made the call, but with NCCL not for the GPU. So the
  /// operation can still fail, and later work then sees wrong values: call Communicator::wait_all() before
  /// you keep a result.
  ///
  /// If empty, the buffers must be ready before the call, and the result is complete when the call, or
  /// wait(), returns. A null pointer is not empty: it is the default stream of CUDA.
  std::optional<void*> stream = {};
};

namespace collectives {
class CommunicatorState;
class AsyncOperation;
}  // namespace collectives

/// Handle of a nonblocking operation, as MPI_Request. The program must not read, write or free the buffers of
/// the operation until wait() has returned or test() has returned true. Several threads may call wait() and
/// test() at the same time, if they may call tutti at all; see Communicator.
///
/// The destructor waits for a collective, since that uses the caller's buffers. While an exception is being
/// thrown, it waits for two seconds at most, and then makes the communicator unusable. It cannot throw the
/// error of the collective: if the program never receives an error of that communicator, tutti prints it at
/// exit and turns the exit status 0 into 1.
///
/// The destructor never waits for a send or a receive; see tutti/messages.hpp.
class TUTTI_API Work {
 public:
  /// A handle without an operation: wait() returns at once.
  Work() noexcept;
  Work(Work&&) noexcept;
  /// First releases the operation that this handle had before, as the destructor does.
  Work& operator=(Work&&) noexcept;
  Work(const Work&) = delete;
  Work& operator=(const Work&) = delete;
  ~Work();

  /// Blocks until the operation is complete, and throws what the blocking call would throw. With
  /// CallOptions::stream it may return earlier: work put on the stream afterwards sees the result. Further
  /// calls return at once, or throw the same error again.
  void wait();
  /// Returns whether the operation is complete, without blocking. If it has failed, returns true, and wait()
  /// then throws the error. If there is no progress thread, this call also advances the operation.
  bool test();

  /// For the implementation of tutti.
  explicit Work(std::shared_ptr<collectives::AsyncOperation> pending) noexcept;

 private:
  std::shared_ptr<collectives::AsyncOperation> pending_;
  int exceptions_;  ///< std::uncaught_exceptions() when this object was constructed
};

/// A group of ranks, as MPI_Comm. All ranks of the group must call the same operations in the same order,
/// with the same counts, types and options. The functions with the suffix `_async` start the operation and
/// return a Work; all others block until the result is complete. Up to 64 operations may be in flight; a
/// further call first waits for the oldest.
///
/// **Buffers** may have any alignment and any size, including zero. Input and output are either the same
/// memory (in place) or do not overlap; otherwise the call throws InvalidArgument. Some ranks may call in
/// place and others not. All buffers of a call are in host memory, or all are on the GPU that this rank uses.
/// The first call with GPU buffers connects the GPUs of all ranks, and blocks. As with NCCL, ranks must make
/// their calls on GPU buffers in the same order even across communicators.
///
/// **Threads**: only one thread at a time may use a communicator. Several threads may use different
/// communicators at the same time if MPI was initialized with MPI_THREAD_MULTIPLE. If it was initialized
/// below MPI_THREAD_SERIALIZED, only the thread that initialized it may call tutti.
///
/// **Errors**: InvalidArgument is thrown before anything is sent, and only on the ranks that pass an invalid
/// argument. The others wait for these ranks, which can repeat the call with valid arguments. A failed
/// collective throws MismatchError, PeerLostError or TimeoutError on all ranks. The communicator is then
/// unusable: every later collective on it throws the same type of error.
///
/// **fork()**: in a child process, all calls that would communicate throw Error, and the destructors of
/// inherited objects do nothing, so the parent is not affected. The child can read symmetric memory, but
/// writing to it is a segmentation fault.
class TUTTI_API Communicator {
 public:
  /// For the implementation of tutti. Programs get a communicator from Session::world() or split().
  explicit Communicator(std::shared_ptr<collectives::CommunicatorState> state) noexcept;
  Communicator(Communicator&&) noexcept;
  Communicator& operator=(Communicator&&) noexcept;
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;
  /// Waits for the operations that are in flight, and delivers the messages that are still queued.
  ~Communicator();

  /// Number of this process, from 0 to size() − 1.
  Rank rank() const noexcept;
  /// Number of ranks.
  Rank size() const noexcept;

  /// Sets the time limit in seconds of the operations that start afterwards on this rank; 0 means none. At
  /// first it is that of JoinOptions or TUTTI_TIMEOUT. Communicators that split() creates inherit it.
  void set_timeout(double seconds);

  /// Blocks until all collectives that this rank has started are complete, on the GPU too. If any has failed,
  /// throws its error, even if its handle is gone. Not collective.
  ///
  /// This tells whether calls with CallOptions::stream have succeeded. Call it before cudaStreamSynchronize,
  /// which has no timeout and does not report failed collectives.
  void wait_all();

  /// Aborts this communicator and every communicator split from it, like ncclCommAbort. Use it to recover
  /// from a hung rank. Thread-safe: it may be called while another thread is blocked in a collective. Not
  /// collective.
  ///
  /// On this rank, pending operations and all later calls throw PeerLostError, and queued sends are dropped.
  /// On the other ranks, collectives throw a PeerLostError that names this rank and includes `reason`. A
  /// collective already running inside MPI (the `mpi` backend) cannot be interrupted.
  void abort(std::string_view reason = "the program has called abort()");

  /// Divides the ranks into new communicators, as MPI_Comm_split. Collective and blocking. Ranks with the
  /// same color form a group; in it they are numbered by key, then by old rank. If any rank passes a negative
  /// color, all throw InvalidArgument. Threads that split different communicators must do so in the same
  /// order on every rank.
  Communicator split(int color, int key = 0);

  /// Allocates `count` elements of symmetric memory on every rank, set to zero. Collective and blocking.
  /// Collectives are faster if the buffers of all ranks are in such memory. If the ranks cannot share memory,
  /// ordinary memory is returned. Throws MismatchError if the counts differ between ranks, and SystemError on
  /// every rank if a node has too little memory.
  ///
  /// The Buffer may outlive this communicator. Freeing it is not collective.
  template <class T>
  Buffer<T> allocate(std::size_t count) {
    static_cast<void>(dtype_of<T>);
    return {allocate_bytes(count, sizeof(T)), count};
  }

  // ---- Collectives on spans. The element type follows from the span.

  /// Replaces each element of `data` by its reduction over all ranks. `data` has the same size on every rank.
  template <class T>
  void allreduce(std::span<T> data, Op op, const CallOptions& options = {}) {
    allreduce(data.data(), data.data(), data.size(), dtype_of<T>, op, options);
  }

  /// Writes the reduction of `in` over all ranks to `out`, which has the same size. `in` is not changed.
  template <class T>
  void allreduce(std::span<const T> in, std::span<T> out, Op op, const CallOptions& options = {}) {
    require_equal("allreduce", in.size(), out.size());
    allreduce(in.data(), out.data(), in.size(), dtype_of<T>, op, options);
  }

  /// The nonblocking allreduce, in place.
  template <class T>
  [[nodiscard]] Work allreduce_async(std::span<T> data, Op op, const CallOptions& options = {}) {
    return allreduce_async(data.data(), data.data(), data.size(), dtype_of<T>, op, options);
  }

  /// The nonblocking allreduce, out of place.
  template <class T>
  [[nodiscard]] Work allreduce_async(std::span<const T> in, std::span<T> out, Op op,
                                     const CallOptions& options = {}) {
    require_equal("allreduce_async", in.size(), out.size());
    return allreduce_async(in.data(), out.data(), in.size(), dtype_of<T>, op, options);
  }

  /// Reduces `in` over all ranks and gives each rank one block of the result, as MPI_Reduce_scatter_block.
  /// `in` has size() blocks of out.size() elements; rank r receives block r in `out`. To call in place, pass
  /// block rank() of `in` as `out`. The other blocks are not changed.
  template <class T>
  void reduce_scatter(std::span<const T> in, std::span<T> out, Op op, const CallOptions& options = {}) {
    require_equal("reduce_scatter", in.size(), out.size() * static_cast<std::size_t>(size()));
    reduce_scatter(in.data(), out.data(), out.size(), dtype_of<T>, op, options);
  }

  /// The nonblocking reduce_scatter.
  template <class T>
  [[nodiscard]] Work reduce_scatter_async(std::span<const T> in, std::span<T> out, Op op,
                                          const CallOptions& options = {}) {
    require_equal("reduce_scatter_async", in.size(), out.size() * static_cast<std::size_t>(size()));
    return reduce_scatter_async(in.data(), out.data(), out.size(), dtype_of<T>, op, options);
  }

  /// Collects `in` of every rank on all ranks. `out` has size() blocks of in.size() elements; block r is `in`
  /// of rank r. To call in place, pass block rank() of `out` as `in`.
  template <class T>
  void allgather(std::span<const T> in, std::span<T> out, const CallOptions& options = {}) {
    require_equal("allgather", in.size() * static_cast<std::size_t>(size()), out.size());
    allgather(in.data(), out.data(), in.size(), dtype_of<T>, options);
  }

  /// The nonblocking allgather.
  template <class T>
  [[nodiscard]] Work allgather_async(std::span<const T> in, std::span<T> out,
                                     const CallOptions& options = {}) {
    require_equal("allgather_async", in.size() * static_cast<std::size_t>(size()), out.size());
    return allgather_async(in.data(), out.data(), in.size(), dtype_of<T>, options);
  }

  /// An allgather of blocks of different sizes. Rank r passes counts[r] elements; `out` receives the blocks
  /// in rank order, without gaps. `counts` has size() elements, the same on every rank. It is copied.
  template <class T>
  void allgatherv(std::span<const T> in, std::span<T> out, std::span<const std::size_t> counts,
                  const CallOptions& options = {}) {
    allgatherv(in.data(), in.size(), out.data(), out.size(), counts, dtype_of<T>, options);
  }

  /// The nonblocking allgatherv.
  template <class T>
  [[nodiscard]] Work allgatherv_async(std::span<const T> in, std::span<T> out,
                                      std::span<const std::size_t> counts, const CallOptions& options = {}) {
    return allgatherv_async(in.data(), in.size(), out.data(), out.size(), counts, dtype_of<T>, options);
  }

  /// Sends one block to each rank, as MPI_Alltoall. `in` and `out` have size() blocks of equal size. Block r
  /// of `in` is sent to rank r; block r of `out` is received from rank r. It cannot be called in place.
  template <class T>
  void alltoall(std::span<const T> in, std::span<T> out, const CallOptions& options = {}) {
    alltoall(in.data(), out.data(), block_size("alltoall", in.size(), out.size()), dtype_of<T>, options);
  }

  /// The nonblocking alltoall.
  template <class T>
  [[nodiscard]] Work alltoall_async(std::span<const T> in, std::span<T> out,
                                    const CallOptions& options = {}) {
    const std::size_t count = block_size("alltoall_async", in.size(), out.size());
    return alltoall_async(in.data(), out.data(), count, dtype_of<T>, options);
  }

  /// An alltoall of blocks of different sizes, as MPI_Alltoallv. This rank sends in_counts[r] elements to
  /// each rank r, and receives out_counts[r] from it; both ranks must agree. The blocks are in rank order,
  /// without gaps. The counts are copied. It cannot be called in place.
  template <class T>
  void alltoallv(std::span<const T> in, std::span<const std::size_t> in_counts, std::span<T> out,
                 std::span<const std::size_t> out_counts, const CallOptions& options = {}) {
    alltoallv_async(in, in_counts, out, out_counts, options).wait();
  }

  /// The nonblocking alltoallv.
  template <class T>
  [[nodiscard]] Work alltoallv_async(std::span<const T> in, std::span<const std::size_t> in_counts,
                                     std::span<T> out, std::span<const std::size_t> out_counts,
                                     const CallOptions& options = {}) {
    return alltoallv_async(in.data(), in.size(), in_counts, out.data(), out.size(), out_counts, dtype_of<T>,
                           options);
  }

  /// Copies `in` of all ranks to `out` of rank `root`, in rank order, as MPI_Gather. On the root, `out` must
  /// have in.size() * size() elements. It is not used on other ranks, and may be empty there. For a call in
  /// place, `in` of the root is the part of `out` that belongs to the root.
  template <class T>
  void gather(std::span<const T> in, std::span<T> out, Rank root, const CallOptions& options = {}) {
    gather_async(in, out, root, options).wait();
  }

  /// The nonblocking gather.
  template <class T>
  [[nodiscard]] Work gather_async(std::span<const T> in, std::span<T> out, Rank root,
                                  const CallOptions& options = {}) {
    if (rank() == root) require_equal("gather", in.size() * static_cast<std::size_t>(size()), out.size());
    return gather_async(in.data(), out.data(), in.size(), dtype_of<T>, root, options);
  }

  /// Divides `in` of rank `root` into equal blocks, and copies block r to `out` of rank r, as MPI_Scatter. On
  /// the root, `in` must have out.size() * size() elements. It is not used on other ranks, and may be empty
  /// there. If `out` of the root is its own block of `in`, that block is not copied, as with MPI_IN_PLACE.
  template <class T>
  void scatter(std::span<const T> in, std::span<T> out, Rank root, const CallOptions& options = {}) {
    scatter_async(in, out, root, options).wait();
  }

  /// The nonblocking scatter.
  template <class T>
  [[nodiscard]] Work scatter_async(std::span<const T> in, std::span<T> out, Rank root,
                                   const CallOptions& options = {}) {
    if (rank() == root) require_equal("scatter", in.size(), out.size() * static_cast<std::size_t>(size()));
    return scatter_async(in.data(), out.data(), out.size(), dtype_of<T>, root, options);
  }

  /// Copies `data` of rank `root` to `data` of all other ranks.
  template <class T>
  void broadcast(std::span<T> data, Rank root, const CallOptions& options = {}) {
    broadcast(data.data(), data.size(), dtype_of<T>, root, options);
  }

  /// The nonblocking broadcast.
  template <class T>
  [[nodiscard]] Work broadcast_async(std::span<T> data, Rank root, const CallOptions& options = {}) {
    return broadcast_async(data.data(), data.size(), dtype_of<T>, root, options);
  }

  /// Replaces `data` on rank `root` by its reduction over all ranks. On other ranks `data` is not changed.
  template <class T>
  void reduce(std::span<T> data, Op op, Rank root, const CallOptions& options = {}) {
    reduce(data.data(), data.data(), data.size(), dtype_of<T>, op, root, options);
  }

  /// Writes the reduction of `in` to `out` on rank `root`. Other ranks may pass an empty `out`.
  template <class T>
  void reduce(std::span<const T> in, std::span<T> out, Op op, Rank root, const CallOptions& options = {}) {
    if (rank() == root) require_equal("reduce", in.size(), out.size());
    reduce(in.data(), out.data(), in.size(), dtype_of<T>, op, root, options);
  }

  /// The nonblocking reduce, in place.
  template <class T>
  [[nodiscard]] Work reduce_async(std::span<T> data, Op op, Rank root, const CallOptions& options = {}) {
    return reduce_async(data.data(), data.data(), data.size(), dtype_of<T>, op, root, options);
  }

  /// The nonblocking reduce, out of place.
  template <class T>
  [[nodiscard]] Work reduce_async(std::span<const T> in, std::span<T> out, Op op, Rank root,
                                  const CallOptions& options = {}) {
    if (rank() == root) require_equal("reduce_async", in.size(), out.size());
    return reduce_async(in.data(), out.data(), in.size(), dtype_of<T>, op, root, options);
  }

  /// Blocks until every rank has called it.
  void barrier();
  /// The nonblocking barrier. It is complete when every rank has called it.
  [[nodiscard]] Work barrier_async();

  // ---- The same collectives for element types that are known only at run time. Counts are in elements, not
  // bytes. To call in place, pass the same pointer twice, or the block described above.

  /// `count`: elements of the whole buffer.
  void allreduce(const void* in, void* out, std::size_t count, DType type, Op op,
                 const CallOptions& options = {});
  [[nodiscard]] Work allreduce_async(const void* in, void* out, std::size_t count, DType type, Op op,
                                     const CallOptions& options = {});
  /// `count`: elements of one block, so `in` has size() * count elements.
  void reduce_scatter(const void* in, void* out, std::size_t count, DType type, Op op,
                      const CallOptions& options = {});
  [[nodiscard]] Work reduce_scatter_async(const void* in, void* out, std::size_t count, DType type, Op op,
                                          const CallOptions& options = {});
  /// `count`: elements of one block, so `out` has size() * count elements.
  void allgather(const void* in, void* out, std::size_t count, DType type, const CallOptions& options = {});
  [[nodiscard]] Work allgather_async(const void* in, void* out, std::size_t count, DType type,
                                     const CallOptions& options = {});
  /// `in_count` must equal counts[rank()], and `out_count` the sum of all counts.
  void allgatherv(const void* in, std::size_t in_count, void* out, std::size_t out_count,
                  std::span<const std::size_t> counts, DType type, const CallOptions& options = {});
  [[nodiscard]] Work allgatherv_async(const void* in, std::size_t in_count, void* out, std::size_t out_count,
                                      std::span<const std::size_t> counts, DType type,
                                      const CallOptions& options = {});
  /// `count`: elements of one block, so both buffers have size() * count elements.
  void alltoall(const void* in, void* out, std::size_t count, DType type, const CallOptions& options = {});
  [[nodiscard]] Work alltoall_async(const void* in, void* out, std::size_t count, DType type,
                                    const CallOptions& options = {});
  /// `in_count` and `out_count` must equal the sums of the counts.
  [[nodiscard]] Work alltoallv_async(const void* in, std::size_t in_count,
                                     std::span<const std::size_t> in_counts, void* out, std::size_t out_count,
                                     std::span<const std::size_t> out_counts, DType type,
                                     const CallOptions& options = {});
  /// `count`: elements of one block. `out` may be null on ranks other than `root`.
  [[nodiscard]] Work gather_async(const void* in, void* out, std::size_t count, DType type, Rank root,
                                  const CallOptions& options = {});
  /// `count`: elements of one block. `in` may be null on ranks other than `root`.
  [[nodiscard]] Work scatter_async(const void* in, void* out, std::size_t count, DType type, Rank root,
                                   const CallOptions& options = {});
  /// `count`: elements of the whole buffer.
  void broadcast(void* data, std::size_t count, DType type, Rank root, const CallOptions& options = {});
  [[nodiscard]] Work broadcast_async(void* data, std::size_t count, DType type, Rank root,
                                     const CallOptions& options = {});
  /// `count`: elements of the whole buffer. `out` may be null on ranks other than `root`.
  void reduce(const void* in, void* out, std::size_t count, DType type, Op op, Rank root,
              const CallOptions& options = {});
  [[nodiscard]] Work reduce_async(const void* in, void* out, std::size_t count, DType type, Op op, Rank root,
                                  const CallOptions& options = {});

  /// For the tools and tests of tutti.
  collectives::CommunicatorState& state() noexcept { return *state_; }

 private:
  std::shared_ptr<std::byte> allocate_bytes(std::size_t count, std::size_t size);
  static void require_equal(const char* call, std::size_t found, std::size_t expected);
  /// Returns the elements of one block. Throws if `in` and `out` differ or cannot be divided.
  std::size_t block_size(const char* call, std::size_t in, std::size_t out) const;

  std::shared_ptr<collectives::CommunicatorState> state_;
};

}  // namespace tutti
