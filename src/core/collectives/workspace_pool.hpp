#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <list>
#include <memory>
#include <mutex>
#include <vector>

#include "collectives/aligned_bytes.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// The progress of one channel of a schedule in one segment.
struct ChannelState {
  std::uint32_t round = 0;       ///< the current round
  bool posted = false;           ///< whether its messages were posted
  std::uint32_t open_sends = 0;  ///< posted sends that are not complete

  struct Message {
    transport::RequestId request = 0;
    /// A `received` message has not been applied to its blocks yet.
    enum class Status : std::uint8_t { open, received, done } status = Status::done;
  };

  std::vector<Message> messages;  ///< one for each step of the round
  std::byte* scratch = nullptr;   ///< in Workspace::memory
};

/// What a Plan needs for one segment in flight; see Plan::take_workspace().
struct Workspace {
  std::size_t size_class = 0;  ///< `memory` has 2 to this power of bytes
  /// Partial sums of the segment in the accumulator type, and then the scratch memory of each channel.
  AlignedBytes memory;
  std::vector<ChannelState> channels = {};
  std::vector<const void*> contributions = {};  ///< scratch memory: one pointer for each rank
};

/// The idle scratch memory of a session: for plans, compressed exchanges, and early messages. Workspaces are
/// reused, since fresh pages would cost more than the copies into them. Their sizes are powers of two, so the
/// memory that is kept depends on how many segments were in flight at once, and not on how many sizes the
/// program has used. Thread-safe.
class WorkspacePool : public std::enable_shared_from_this<WorkspacePool> {
 public:
  /// Returns a workspace with at least `bytes` of memory. Its lists may still be those of another plan.
  std::unique_ptr<Workspace> take(std::size_t bytes) {
    const std::size_t size_class = class_of(bytes);
    const std::scoped_lock lock(mutex_);
    auto& idle = idle_[size_class];
    if (idle.empty())
      return std::make_unique<Workspace>(Workspace{size_class, AlignedBytes(std::bit_ceil(bytes))});
    std::unique_ptr<Workspace> workspace = std::move(idle.back());
    idle.pop_back();
    return workspace;
  }

  void give_back(std::unique_ptr<Workspace> workspace) noexcept try {
    const std::scoped_lock lock(mutex_);
    auto& idle = idle_[workspace->size_class];
    idle.push_back(std::move(workspace));

  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the workspace is freed instead
  }

  /// Returns uninitialized memory, which goes back to the pool with its last owner. Small sizes come from
  /// malloc(), which reuses them itself. An exchange of local SGD can have a large model in flight, so the
  /// pool keeps only the last 256 MiB that have come back.
  std::shared_ptr<std::byte[]> lend(std::size_t bytes) {
    if (bytes < 32 << 10) return transport::allocate_payload(bytes);
    const std::size_t step = std::bit_floor(bytes) / 8;  // so that similar sizes share their memory
    Blocks lent = take_block((bytes + step - 1) / step * step);
    std::byte* const data = lent.front().memory.data();
    return {data,
            [pool = shared_from_this(), lent = std::move(lent)](std::byte*) mutable { pool->keep(lent); }};
  }

  /// The bytes that lend() has allocated, and that are not in use.
  std::size_t kept_for_lending() const { return kept_for_lending_; }

 private:
  struct Block {
    std::size_t bytes;
    AlignedBytes memory;
  };

  /// A block moves between lists, so that giving it back allocates nothing.
  using Blocks = std::list<Block>;

  static std::size_t class_of(std::size_t bytes) {
    return static_cast<std::size_t>(std::countr_zero(std::bit_ceil(bytes)));
  }

  Blocks take_block(std::size_t bytes) {
    Blocks taken;
    const std::scoped_lock lock(mutex_);
    if (const auto found = std::ranges::find(returned_, bytes, &Block::bytes); found != returned_.end()) {
      taken.splice(taken.end(), returned_, found);
      kept_for_lending_ -= bytes;
    } else {
      taken.push_back({bytes, AlignedBytes(bytes)});
    }
    return taken;
  }

  void keep(Blocks& lent) {
    const std::scoped_lock lock(mutex_);
    kept_for_lending_ += lent.front().bytes;
    returned_.splice(returned_.begin(), lent);
    for (; kept_for_lending_ > 256 << 20; returned_.pop_back()) kept_for_lending_ -= returned_.back().bytes;
  }

  std::mutex mutex_;
  Blocks returned_;  ///< the most recent first
  std::atomic<std::size_t> kept_for_lending_ = 0;
  std::array<std::vector<std::unique_ptr<Workspace>>, std::numeric_limits<std::size_t>::digits> idle_;
};

}  // namespace tutti::collectives
