#pragma once

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "mutex.hpp"
#include "operation_queue.hpp"
#include "tutti/communicator.hpp"
#include "tutti/synchronizer.hpp"

/// Everything that threads share. It needs no header of PyTorch, so Clang checks its locks in seconds.
namespace tutti::pytorch {

/// A MismatchError, or a collective in which another rank did not take part. If the program never reads it,
/// because it did not wait for the operation, the process must not end with status 0: see finish_process().
struct Disagreement {
  std::string text;
  std::atomic<bool> is_read = false;
};

/// Returns a new Disagreement if `error` is a MismatchError, and otherwise null.
std::shared_ptr<Disagreement> record_disagreement(const std::exception_ptr& error);

/// Converts a PyTorch timeout to seconds for libtutti, where 0 means no timeout.
inline double seconds_of(std::chrono::milliseconds timeout) {
  return std::max(std::chrono::duration<double>(timeout).count(), 0.0);
}

/// Polls `condition` until it is true. Returns false on reaching the deadline `until`.
bool poll(const std::function<bool()>& condition, Clock::time_point until);

/// A message in transit. Thread-safe.
class Message {
 public:
  /// Receives the error, or null. It is called once, before any thread learns that the message has ended.
  using OnEnd = std::function<void(const std::exception_ptr&)>;

  Message(tutti::Work work, OnEnd on_end) : work_(std::move(work)), on_end_(std::move(on_end)) {}

  /// Returns whether the message has ended.
  bool test();
  /// Waits until the message has ended, and returns false if `until` has passed before.
  bool wait(Clock::time_point until);
  /// Ends the message without waiting. libtutti still delivers a send, and leaves the message of a receive to
  /// the next one.
  void release();

 private:
  Mutex mutex_;
  tutti::Work work_ TUTTI_TORCH_GUARDED_BY(mutex_);
  OnEnd on_end_ TUTTI_TORCH_GUARDED_BY(mutex_);  ///< null after the end
};

/// The ID of a stream for copies between host and device, by the name of the device; see Staging.
using SideStreams = std::map<std::string, std::int64_t>;

/// The communicator of a group, which only operations may use, and the synchronizers that end with it.
class Connection : public Communicator {
 public:
  struct Synchronized {
    Synchronized(std::shared_ptr<Communicator> own, std::vector<Synchronizer::Tensor> tensors,
                 const SyncOptions& options)
        : communicator(std::move(own)),
          synchronizer(*communicator, std::move(tensors), options),
          exchanges_in_background(!synchronizer.traits().is_bulk_synchronous) {}

    std::shared_ptr<Communicator> communicator;  ///< the units of FSDP2 share one
    Synchronizer synchronizer;
    /// True if the method may communicate in the background between steps; reset by finish().
    std::atomic<bool> exchanges_in_background;
  };

  explicit Connection(Communicator communicator) : Communicator(std::move(communicator)) {}

  /// Staging buffer for collectives on tensor lists. It is reused, because the page faults of a new
  /// allocation cost more than a large collective in shared memory.
  std::vector<std::byte> scratch;
  /// All collectives share a stream, so that each finds the results of earlier ones in its tensors, as on the
  /// CPU.
  SideStreams collective_streams;
  SideStreams send_streams;  ///< only the send queue may use them

  /// These three functions are thread-safe.
  Synchronized* add(std::unique_ptr<Synchronized> synchronized);
  void remove(const Synchronized* synchronized);
  bool has_exchanges_in_background();

 private:
  Mutex mutex_;
  std::vector<std::unique_ptr<Synchronized>> synchronized_ TUTTI_TORCH_GUARDED_BY(mutex_);
};

/// The state of a process group with one list of members. Backend::reconfigure() replaces it. Thread-safe.
class Group {
 public:
  /// The names by which the profiler and torch.ops.tutti refer to a process group.
  struct Identity {
    std::string backend;       ///< name under which PyTorch knows the backend, for its profiler
    std::string name = {};     ///< ProcessGroup.group_name; empty if PyTorch does not manage the group
    bool spans_world = false;  ///< whether it has all ranks of the default group
    bool is_elastic = false;   ///< whether members may die and be replaced, which MPI does not survive
    /// The prefix of its keys in the store. Empty unless reconfigure() has formed it.
    std::string generation = {};
  };

  /// Scope guard for a thread that is blocked on other ranks; see interrupts.hpp.
  class Busy {
   public:
    explicit Busy(Group& group) : group_(group) { ++group_.waits_begun_; }

    Busy(const Busy&) = delete;
    Busy& operator=(const Busy&) = delete;

    ~Busy() { ++group_.waits_ended_; }

   private:
    Group& group_;
  };

  /// Creates a group and registers it for cleanup at exit; see drain_groups() and finish_process(). It
  /// refuses all calls until connect(). For find(), it is as old as its `predecessor`.
  static std::shared_ptr<Group> create(Rank rank, std::chrono::milliseconds timeout, Identity identity,
                                       const Group* predecessor = nullptr);
  /// Returns the open group with this name. For an empty name, that is the oldest one that spans the world.
  /// Null if there is none.
  static std::shared_ptr<Group> find(std::string_view name);

  /// Call it at most once. Throws as require_connectable().
  void connect(Communicator communicator);
  /// Throws Error if the group has been aborted or closed.
  void require_connectable() const;

  const Identity& identity() const { return identity_; }

  Rank rank() const { return rank_; }

  /// Whether this process is a fork of the one that created the group. It then has a copy of the memory, with
  /// mutexes that may be locked forever, and the parent's sockets. So it must neither use nor destroy the
  /// group.
  bool is_inherited() const;

  /// Throws Error if the group is inherited. `call` is for the message.
  void require_own(std::string_view call) const;
  /// Throws the error of a call in a group that is closed or not connected.
  [[noreturn]] void throw_closed(std::string_view call) const;
  /// Returns the connection. Throws Error if the group is inherited, closed or not connected.
  std::shared_ptr<Connection> connection(std::string_view call);

  OperationQueue& queue() { return *queue_; }

  /// Keeps sends in order while one waits for its data from an accelerator. They cannot use queue(), since a
  /// message must not wait for an earlier collective.
  OperationQueue& send_queue() { return *send_queue_; }

  std::chrono::milliseconds timeout() const { return *timeout_; }

  void set_timeout(std::chrono::milliseconds timeout) { *timeout_ = timeout; }

  /// Starts a message by calling `post`. Throws Error if the group is inherited or closed.
  std::shared_ptr<Message> start_message(std::string_view call,
                                         const std::function<tutti::Work(Communicator&)>& post,
                                         Message::OnEnd on_end);

  /// Records the error of a collective. Returns the disagreement that it is or follows from, or null.
  std::shared_ptr<Disagreement> record(const std::exception_ptr& error);
  /// Returns the first disagreement in a collective, or null.
  std::shared_ptr<Disagreement> disagreement();

  /// Makes all operations and messages fail, now and later, without waiting; see Communicator::abort(). The
  /// program need not wait for them.
  void abort(std::string_view reason);

  bool is_aborted() const { return is_aborted_; }

  /// False once close() has begun.
  bool is_open() const { return is_open_; }

  /// If a thread is waiting for other ranks, returns a number that changes when any such wait ends.
  std::optional<std::uint64_t> current_wait() const;

  /// Waits for the queued operations, within the timeout. Then releases all messages and leaves the group.
  void close();
  /// Closes the group because another one takes its place. Pending operations fail instead of being waited
  /// for.
  void close_for_successor();

 private:
  Group(Rank rank, std::chrono::milliseconds timeout, Identity identity);

  /// Returns whether no operation is pending, and none has failed.
  bool is_idle();

  const pid_t process_ = getpid();
  const Identity identity_;
  const Rank rank_;
  std::atomic<bool> is_open_ = true;
  std::atomic<bool> is_aborted_ = false;
  std::atomic<bool> has_successor_ = false;
  std::atomic<std::uint64_t> waits_begun_ = 0;
  std::atomic<std::uint64_t> waits_ended_ = 0;
  const std::shared_ptr<OperationQueue> queue_ = std::make_shared<OperationQueue>();
  const std::shared_ptr<OperationQueue> send_queue_ = std::make_shared<OperationQueue>();
  /// Shared with the deleter of the connection, which may outlive this object.
  const std::shared_ptr<std::atomic<std::chrono::milliseconds>> timeout_;
  Mutex mutex_;
  std::shared_ptr<Connection> connection_
      TUTTI_TORCH_GUARDED_BY(mutex_);  ///< null before connect() and after close()
  std::weak_ptr<Connection> abortable_
      TUTTI_TORCH_GUARDED_BY(mutex_);  ///< valid while operations outlast close()
  std::vector<std::weak_ptr<Message>> messages_ TUTTI_TORCH_GUARDED_BY(mutex_);
  std::shared_ptr<Disagreement> disagreement_ TUTTI_TORCH_GUARDED_BY(mutex_);
};

/// The Group that a backend has now. Thread-safe.
class CurrentGroup {
 public:
  explicit CurrentGroup(std::shared_ptr<Group> group) : group_(std::move(group)) {}

  std::shared_ptr<Group> get() const;

  std::shared_ptr<Group> operator->() const { return get(); }

  /// Closes the group, and returns its successor, which is not connected yet. Throws Error if the group has
  /// been shut down, or is inherited. One thread at a time may call it.
  std::shared_ptr<Group> replace(Rank rank, std::string generation);

 private:
  std::shared_ptr<Group> get_in_forked_child() const TUTTI_TORCH_LOCKING(no_thread_safety_analysis) {
    return group_;
  }

  const pid_t process_ = getpid();
  mutable Mutex mutex_;
  std::shared_ptr<Group> group_ TUTTI_TORCH_GUARDED_BY(mutex_);
};

/// Returns the live process groups of this process, in order of creation.
std::vector<std::shared_ptr<Group>> live_groups();

/// Waits for the queued operations of all groups. Their callbacks need Python, so this precedes its shutdown.
void drain_groups();
/// Closes the groups that are left, which delivers their messages. If a disagreement was never read, prints
/// it and ends the process with status 1. Then ends the session of the job. exit(0) calls this.
void finish_process();

}  // namespace tutti::pytorch
