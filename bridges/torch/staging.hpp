#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <cstdint>
#include <limits>
#include <optional>
#include <vector>

#include "group.hpp"

namespace tutti::pytorch {

using Tensors = std::vector<at::Tensor>;

/// Carries the tensors of one collective or message between an accelerator and pinned host memory. It uses
/// only PyTorch's device-neutral streams, events and allocators.
///
/// 1. The constructor records an event on the caller's current stream, so the caller does not wait.
/// 2. A worker thread waits for that event, copies the inputs to the host on a side stream, and waits for the
///    copies.
/// 3. It communicates. Then it enqueues the copies of the results on the side stream, and does not wait.
/// 4. Whoever uses the results waits for these copies. Work::wait() makes the current stream of its caller
///    wait. A future records an event on the side stream, and makes the streams of its waiters and callbacks
///    wait for that. is_completed() and barrier() poll on the host.
///
/// A group has two side streams on each device: one for its collectives, and one for its sends. They are from
/// PyTorch's pool, which hands out a few streams in turn, so other groups or FSDP2 may have the same ones.
/// That is why in step 2 the side stream does not wait for the event itself. It would hold up the copies of
/// earlier operations, for which other ranks may be waiting before they join an NCCL call on the caller's
/// stream.
///
/// A receive has no worker, and no side stream: the thread that finds its message enqueues the copy on the
/// stream of the call.
///
/// A copy can outlive this object and the tensors. So device memory is recorded on its stream, which
/// keeps the caching allocator from reusing it. PyTorch's pinned allocator does the same by itself for the
/// host memory of a non-blocking copy.
///
/// One thread at a time may call the functions that are not const.
class Staging {
 public:
  /// Throws ValueError if the current stream is capturing a graph. `call` is for messages.
  Staging(const char* call, c10::Device device);

  c10::Device device() const { return call_stream_.device(); }

  /// Sets the current device of a worker thread permanently. New threads default to device 0, where older
  /// versions of PyTorch create a context whenever the thread records or destroys an event (pytorch#135273).
  /// A DeviceGuard is not enough: the worker may drop the last reference to a handle or future at any time.
  void set_device_of_worker() const noexcept;

  /// Waits for the work that preceded the call on its stream. Later copies use the stream that `streams` has
  /// for the device, which is added if there is none. Throws TimeoutError at the deadline, and Error if the
  /// group is aborted.
  void switch_to_side_stream(SideStreams& streams, const Group& group, Clock::time_point deadline);

  /// Requires switch_to_side_stream().
  c10::Stream side_stream() const { return side_stream_.value(); }

  /// Returns contiguous, uninitialized pinned memory with the shape and type of a tensor.
  static at::Tensor host_buffer(const at::Tensor& like);
  /// Returns a host_buffer() that has the values of the tensor after wait_for_copies().
  at::Tensor copy_to_host(const at::Tensor& tensor);
  /// Throws as switch_to_side_stream() does.
  void wait_for_copies(const Group& group, Clock::time_point deadline) const;
  /// Starts to copy a host_buffer() to its tensor, but at most the first `count` elements.
  void copy_to_device(const at::Tensor& host, const at::Tensor& tensor,
                      std::int64_t count = std::numeric_limits<std::int64_t>::max());

  /// Returns whether all calls of copy_to_device() have taken effect.
  bool has_results() const;
  /// Makes the current stream wait for that.
  void block_current_stream() const;

 private:
  c10::Stream copy_stream() const { return side_stream_.value_or(call_stream_); }

  void record_stream(const at::Tensor& tensor) const;

  const char* call_;
  c10::Stream call_stream_;
  std::optional<c10::Stream> side_stream_;
  c10::Event is_ready_;     ///< at the call
  c10::Event has_results_;  ///< after the last copy to the device
};

/// Waits until the copies that are on these streams now have ended. `call` is for messages. Throws as
/// Staging::switch_to_side_stream() does.
void wait_for_side_streams(const char* call, const SideStreams& streams, const Group& group,
                           Clock::time_point deadline);

}  // namespace tutti::pytorch
