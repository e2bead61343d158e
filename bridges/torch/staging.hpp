#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <cstdint>
#include <limits>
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
/// 4. Work::wait() makes the current stream of its caller wait for these.
///
/// In step 2, the side stream does not wait for the event itself, because it is from a pool that all groups
/// share. It would hold up the copies of earlier operations, for which other ranks may be waiting before they
/// join an NCCL call on the caller's stream.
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

  c10::Device device() const { return stream_.device(); }

  /// Returns the stream of the copies: at first that of the call.
  c10::Stream stream() const { return stream_; }

  /// These two functions return a side stream. Only operations of the group may call the second.
  c10::Stream stream_from_pool() const;
  c10::Stream stream_of(Connection& connection) const;
  /// Waits for the work that preceded the call on its stream, and then uses `side_stream`. Throws
  /// TimeoutError at the deadline, and Error if the group is aborted.
  void switch_to(c10::Stream side_stream, Group& group, Clock::time_point deadline);

  /// Returns contiguous, uninitialized pinned memory with the shape and type of a tensor.
  static at::Tensor host_buffer(const at::Tensor& like);
  /// Returns a host_buffer() that has the values of the tensor after wait_for_copies().
  at::Tensor copy_to_host(const at::Tensor& tensor);
  /// Throws as switch_to() does.
  void wait_for_copies(Group& group, Clock::time_point deadline) const;
  /// Starts to copy a host_buffer() to its tensor, but at most the first `count` elements.
  void copy_to_device(const at::Tensor& host, const at::Tensor& tensor,
                      std::int64_t count = std::numeric_limits<std::int64_t>::max());

  /// Returns whether all calls of copy_to_device() have taken effect.
  bool has_results() const;
  /// Makes the current stream wait for that.
  void block_current_stream() const;

 private:
  void wait_for(const c10::Event& event, Group& group, Clock::time_point deadline) const;
  void record_stream(const at::Tensor& tensor) const;

  const char* call_;
  c10::Stream stream_;
  c10::Event is_ready_;     ///< at the call
  c10::Event has_results_;  ///< after the last copy to the device
};

/// Waits until the results of all earlier collectives of a group are on their devices.
void synchronize_side_streams(const Connection& connection);

}  // namespace tutti::pytorch
