#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <limits>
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

/// The idle workspaces of all plans of a session. Workspaces are
/// reused, since fresh pages would cost more than the copies into them. Their sizes are powers of two, so the
/// memory that is kept depends on how many segments were in flight at once, and not on how many sizes the
/// program has used. Thread-safe.
class WorkspacePool {
 public:
  /// Returns a workspace with at least `bytes` of memory. Its lists may still be those of another plan.
  std::unique_ptr<Workspace> take(std::size_t bytes) {
    const auto size_class = static_cast<std::size_t>(std::countr_zero(std::bit_ceil(bytes)));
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

 private:
  std::mutex mutex_;
  std::array<std::vector<std::unique_ptr<Workspace>>, std::numeric_limits<std::size_t>::digits> idle_;
};

}  // namespace tutti::collectives
