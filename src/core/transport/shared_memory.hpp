#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "tutti/types.hpp"

/// Memory that all ranks of a node can access. It has no name in the file system, so nothing remains after a
/// crash.
namespace tutti::transport {

/// A block of shared memory. Each process sees it at another address.
class SharedMemory : private base::NonCopyable {
 public:
  virtual ~SharedMemory() = default;
  virtual std::byte* data() const = 0;
  virtual std::size_t bytes() const = 0;
};

/// Data that a rank sends to the others of its node during set-up.
using SetupRecord = std::array<char, 512>;
/// An allgather of records among the ranks of the node. Blocking; returns the records in rank order.
using Gather = std::function<std::vector<SetupRecord>(const SetupRecord&)>;

/// The number of this rank within its node, and a function to reach the others before they share memory.
struct LocalRank {
  Rank rank = 0;   ///< from 0 to ranks − 1
  Rank ranks = 1;  ///< number of ranks on the node
  Gather gather;
};

/// Creates blocks of shared memory.
class SharedMemoryFactory : private base::NonCopyable {
 public:
  virtual ~SharedMemoryFactory() = default;
  /// Allocates a block that contains one part for each rank of the node. Collective and blocking.
  /// `part_bytes`, the size of a part, is a multiple of the page size. The memory is zero. It is reserved, so
  /// later writes cannot fail. Each rank reserves its own part, except for the last `unreserved_bytes`; see
  /// commit_memory(). Throws the same SystemError on every rank if there is too little memory.
  virtual std::shared_ptr<SharedMemory> allocate(const LocalRank& place, std::size_t part_bytes,
                                                 std::size_t unreserved_bytes) = 0;
};

/// Reserves memory that SharedMemoryFactory has left unreserved, and maps its pages. Throws SystemError if
/// there is none. Before Linux 5.14 it does nothing, and pages are allocated when they are first used.
void commit_memory(std::span<std::byte> memory);

/// Shares memory between processes. Rank 0 creates a memfd, and the others open it through /proc. If that
/// fails, they get its descriptor over a Unix socket.
///
/// `limit` is the largest size of a block in bytes. If it is 0, the free memory of the machine and of the
/// control group is the limit.
std::unique_ptr<SharedMemoryFactory> make_process_memory_factory(std::uint64_t limit);
/// Shares memory between ranks that are threads of this process, for tests.
std::unique_ptr<SharedMemoryFactory> make_thread_memory_factory();

/// Detects that a process of the node has ended. It keeps no descriptors, since a node would need one for
/// each pair of ranks.
class ProcessMonitor : private base::NonCopyable {
 public:
  /// Collective over the ranks of the node. Ranks that are threads of this process, or in another PID
  /// namespace, cannot be monitored and are ignored.
  explicit ProcessMonitor(const LocalRank& place);
  /// Returns a rank that `is_needed` although its process has ended, or nothing. Call it repeatedly: on a
  /// large node, successive calls examine different processes.
  std::optional<Rank> ended_rank(const std::function<bool(Rank)>& is_needed) const;

 private:
  static constexpr std::size_t processes_per_call = 8;

  std::vector<std::pair<Rank, int>> processes_;  ///< ranks and their process IDs
  mutable std::atomic<std::size_t> calls_ = 0;
};

}  // namespace tutti::transport
