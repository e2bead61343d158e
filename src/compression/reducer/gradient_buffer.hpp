#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/non_copyable.hpp"
#include "simd/simd.hpp"
#include "tutti/communicator.hpp"
#include "workspace/workspace.hpp"

namespace tutti::reducer {

/// The gradient buffer of a Reducer. It is in memory that the ranks of a node share, or on a GPU. There, all
/// work on it is enqueued on a CUDA stream.
class GradientBuffer : private base::NonCopyable {
 public:
  virtual ~GradientBuffer() = default;

  /// Returns the whole buffer. On a GPU the host must not access it.
  virtual std::span<float> all() = 0;
  /// Sets a part of the buffer to 0.
  virtual void zero(std::span<float> part) = 0;
  /// Returns whether a part of the buffer contains only zeros. On a GPU it waits for the stream.
  virtual bool is_zero(std::span<const float> part) = 0;
  /// Adds `values`, which are in host memory, to a part of the buffer.
  virtual void add(std::span<float> part, std::span<const float> values) = 0;
  virtual void divide(std::span<float> part, std::uint64_t divisor) = 0;
  /// With shards: adds the partial sum of a level to a part of the buffer, or replaces it by that part.
  virtual void add_partial_sum(std::span<float> part, std::size_t level) = 0;
  virtual void set_partial_sum(std::span<const float> part, std::size_t level) = 0;
  /// Copies many arrays to or from the buffer and multiplies them by `factor`, see simd::copy_many(). The
  /// other arrays must be in the same kind of memory.
  virtual void copy(std::span<const simd::Copy> copies, float factor) = 0;
};

/// Collective. Allocates a buffer of `count` elements, all 0. It is in host memory if `gpu` is null, which
/// must otherwise outlive it.
std::unique_ptr<GradientBuffer> make_gradient_buffer(Communicator& communicator, std::size_t count,
                                                     workspace::Workspace* gpu);

}  // namespace tutti::reducer
