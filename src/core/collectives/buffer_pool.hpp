#pragma once

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstddef>
#include <list>
#include <memory>
#include <mutex>

#include "collectives/aligned_bytes.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// Reuses the buffers of compressed exchanges and of early messages, since fresh pages would cost more than
/// the copies into them. An exchange of local SGD can have a large model in flight, so the pool keeps only
/// the last 256 MiB that have come back. Thread-safe.
class BufferPool : public std::enable_shared_from_this<BufferPool> {
 public:
  /// Returns uninitialized memory, which goes back to the pool with its last owner. Small sizes come from
  /// malloc(), which reuses them itself.
  std::shared_ptr<std::byte[]> lend(std::size_t bytes) {
    if (bytes < 32 << 10) return transport::allocate_payload(bytes);
    const std::size_t step = std::bit_floor(bytes) / 8;  // so that similar sizes share their memory
    Blocks lent = take((bytes + step - 1) / step * step);
    std::byte* const data = lent.front().memory.data();
    return {data,
            [pool = shared_from_this(), lent = std::move(lent)](std::byte*) mutable { pool->keep(lent); }};
  }

  /// The bytes that lend() has allocated, and that are not in use.
  std::size_t idle_bytes() const { return idle_bytes_; }

 private:
  struct Block {
    std::size_t bytes;
    AlignedBytes memory;
  };

  /// A block moves between lists, so that giving it back allocates nothing.
  using Blocks = std::list<Block>;

  Blocks take(std::size_t bytes) {
    Blocks taken;
    const std::scoped_lock lock(mutex_);
    if (const auto found = std::ranges::find(idle_, bytes, &Block::bytes); found != idle_.end()) {
      taken.splice(taken.end(), idle_, found);
      idle_bytes_ -= bytes;
    } else {
      taken.push_back({bytes, AlignedBytes(bytes)});
    }
    return taken;
  }

  void keep(Blocks& lent) {
    const std::scoped_lock lock(mutex_);
    idle_bytes_ += lent.front().bytes;
    idle_.splice(idle_.begin(), lent);
    for (; idle_bytes_ > 256 << 20; idle_.pop_back()) idle_bytes_ -= idle_.back().bytes;
  }

  std::mutex mutex_;
  Blocks idle_;  ///< the most recent first
  std::atomic<std::size_t> idle_bytes_ = 0;
};

}  // namespace tutti::collectives
