#include "group.hpp"

#include <pthread.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <system_error>
#include <thread>

#include "job.hpp"

namespace tutti::pytorch {
namespace {

struct Process {
  const pid_t id = getpid();  ///< saves a system call in each operation
  Mutex mutex;
  std::vector<std::weak_ptr<Group>> groups TUTTI_TORCH_GUARDED_BY(mutex);
  std::vector<std::shared_ptr<Disagreement>> disagreements TUTTI_TORCH_GUARDED_BY(mutex);
};

Process& this_process() {
  // It is never freed, since it is needed at exit. A forked child constructs an empty one in its place,
  // without allocating or freeing, because the allocator may have been locked at the fork.
  static Process* process = [] {
    pthread_atfork(nullptr, nullptr, [] { std::construct_at(process); });
    on_exit(
        [](int status, void*) {
          if (status == 0) finish_process();
        },
        nullptr);
    return new Process;
  }();
  return *process;
}

/// A copy of base::flush_and_exit(), which is not part of the public API. The watchdog thread forces the exit
/// if fflush() blocks on a stream that another thread is reading.
[[noreturn]] void flush_and_exit(int status) {
  try {
    std::thread([status] {
      std::this_thread::sleep_for(std::chrono::seconds(1));
      std::_Exit(status);
    }).detach();
    std::fflush(nullptr);
  } catch (const std::system_error&) {  // the watchdog could not be started
    std::fflush(stdout);
  }
  std::_Exit(status);
}

/// Appends to a list, and removes its expired entries whenever it would have to grow.
template <class T>
void track(std::vector<std::weak_ptr<T>>& list, const std::shared_ptr<T>& added) {
  if (list.size() == list.capacity()) std::erase_if(list, [](const auto& each) { return each.expired(); });
  list.push_back(added);
}

std::shared_ptr<Disagreement> add_disagreement(const Error& error) {
  auto disagreement = std::make_shared<Disagreement>();
  disagreement->text = error.what();
  Process& process = this_process();
  const Lock lock(process.mutex);
  std::erase_if(process.disagreements, [](const auto& each) { return each->is_read.load(); });
  process.disagreements.push_back(disagreement);
  return disagreement;
}

void exit_if_disagreement_is_unread() {
  Process& process = this_process();
  const Lock lock(process.mutex);
  for (const auto& disagreement : process.disagreements) {
    if (disagreement->is_read) continue;
    std::fprintf(stderr, "tutti: an operation failed that the program did not wait for: %s\n",
                 disagreement->text.c_str());
    flush_and_exit(1);
  }
}

}  // namespace

std::vector<std::shared_ptr<Group>> live_groups() {
  Process& process = this_process();
  const Lock lock(process.mutex);
  std::vector<std::shared_ptr<Group>> groups;
  for (const std::weak_ptr<Group>& each : process.groups) {
    if (auto group = each.lock()) groups.push_back(std::move(group));
  }
  return groups;
}

std::shared_ptr<Disagreement> record_disagreement(const std::exception_ptr& error) {
  try {
    std::rethrow_exception(error);
  } catch (const MismatchError& mismatch) {
    return add_disagreement(mismatch);
  } catch (...) {
    return nullptr;
  }
}

bool poll(const std::function<bool()>& condition, Clock::time_point until) {
  // Each pause is a small fraction of the elapsed time, which bounds the relative delay.
  using std::chrono::microseconds;
  const Clock::time_point start = Clock::now();
  while (!condition()) {
    const Clock::time_point now = Clock::now();
    if (now >= until) return false;
    if (now - start < microseconds(50)) continue;  // a peer on this machine often answers that fast
    const Clock::duration pause = std::min<Clock::duration>((now - start) / 32, microseconds(1000));
    if (pause < microseconds(50))
      std::this_thread::yield();
    else
      std::this_thread::sleep_for(pause);
  }
  return true;
}

bool Message::test() {
  const Lock lock(mutex_);
  if (!on_end_) return true;
  std::exception_ptr error;
  try {
    if (!work_.test()) return false;
    work_.wait();
  } catch (...) {
    error = std::current_exception();
  }
  work_ = {};
  std::exchange(on_end_, nullptr)(error);
  return true;
}

bool Message::wait(Clock::time_point until) {
  // tutti::Work::wait() could be interrupted neither by `until` nor by release().
  return poll([this] { return test(); }, until);
}

void Message::release() {
  const Lock lock(mutex_);
  if (!on_end_) return;
  work_ = {};
  std::exchange(on_end_, nullptr)(std::make_exception_ptr(
      Error("tutti: the process group was shut down before this message was complete; wait for messages "
            "before destroy_process_group or reconfigure()")));
}

Connection::Synchronized* Connection::add(std::unique_ptr<Synchronized> synchronized) {
  const Lock lock(mutex_);
  return synchronized_.emplace_back(std::move(synchronized)).get();
}

void Connection::remove(const Synchronized* synchronized) {
  std::unique_ptr<Synchronized> removed;  // destroyed without the lock, since that may wait for other ranks
  const Lock lock(mutex_);
  const auto found =
      std::ranges::find_if(synchronized_, [&](const auto& each) { return each.get() == synchronized; });
  removed = std::move(*found);
  synchronized_.erase(found);
}

bool Connection::has_exchanges_in_background() {
  const Lock lock(mutex_);
  return std::ranges::any_of(synchronized_,
                             [](const auto& each) { return each->exchanges_in_background.load(); });
}

Group::Group(Rank rank, std::chrono::milliseconds timeout, Identity identity)
    : identity_(std::move(identity)),
      rank_(rank),
      timeout_(std::make_shared<std::atomic<std::chrono::milliseconds>>(timeout)) {}

std::shared_ptr<Group> Group::create(Rank rank, std::chrono::milliseconds timeout, Identity identity,
                                     const Group* predecessor) {
  std::shared_ptr<Group> group(new Group(rank, timeout, std::move(identity)));
  Process& process = this_process();
  const Lock lock(process.mutex);
  std::erase_if(process.groups, [](const auto& each) { return each.expired(); });
  const auto is_predecessor = [&](const auto& each) {
    return predecessor && each.lock().get() == predecessor;
  };
  process.groups.insert(std::ranges::find_if(process.groups, is_predecessor), group);
  return group;
}

void Group::connect(Communicator communicator) {
  const std::shared_ptr<Connection> connection(new Connection(std::move(communicator)),
                                               [limit = timeout_](Connection* ending) {
                                                 // The destructor delivers messages within the timeout,
                                                 // which is still that of the last operation.
                                                 ending->set_timeout(seconds_of(limit->load()));
                                                 delete ending;
                                               });
  const Lock lock(mutex_);
  require_connectable();
  abortable_ = connection_ = connection;
}

void Group::require_connectable() const {
  if (is_aborted_ || !is_open_)
    throw Error("tutti: the process group was aborted or shut down while its members met");
}

std::shared_ptr<Group> Group::find(std::string_view name) {
  for (std::shared_ptr<Group>& group : live_groups()) {
    const Identity& identity = group->identity_;
    if (group->is_open_ && (name.empty() ? identity.spans_world : identity.name == name))
      return std::move(group);
  }
  return nullptr;
}

bool Group::is_inherited() const {
  return process_ != this_process().id;
}

void Group::abort(std::string_view reason) {
  require_own("abort");
  is_aborted_ = true;
  std::shared_ptr<Connection> connection;
  {
    const Lock lock(mutex_);
    connection = abortable_.lock();
    if (disagreement_) disagreement_->is_read = true;
  }
  if (connection) connection->abort(reason);
}

std::optional<std::uint64_t> Group::current_wait() const {
  const std::uint64_t ended = waits_ended_;
  return waits_begun_ > ended ? std::optional(ended) : std::nullopt;
}

void Group::require_own(std::string_view call) const {
  if (!is_inherited()) return;
  throw Error("tutti: " + std::string(call) + " in process " + std::to_string(getpid()) +
              ", a fork of process " + std::to_string(process_) +
              ", to which the process group belongs; communicate in the parent, or create a new group here");
}

void Group::throw_closed(std::string_view call) const {
  const std::string place = "tutti: " + std::string(call) + " in a process group ";
  if (has_successor_) {
    throw Error(place +
                "that has been reconfigured since; after reconfigure(), wrap the model anew and call "
                "compress() or synchronize() again");
  }
  if (is_open_)
    throw Error(place + "that has no members; call reconfigure() first, or again if it has failed");
  throw Error(place + "that was shut down");
}

std::shared_ptr<Connection> Group::connection(std::string_view call) {
  require_own(call);
  const Lock lock(mutex_);
  if (!connection_) throw_closed(call);
  return connection_;
}

std::shared_ptr<Message> Group::start_message(std::string_view call,
                                              const std::function<tutti::Work(Communicator&)>& post,
                                              Message::OnEnd on_end) {
  require_own(call);
  const Lock lock(mutex_);
  if (!connection_) throw_closed(call);
  auto message = std::make_shared<Message>(post(*connection_), std::move(on_end));
  track(messages_, message);
  return message;
}

std::shared_ptr<Disagreement> Group::record(const std::exception_ptr& error) {
  const Lock lock(mutex_);
  if (is_aborted_) return nullptr;
  // After a failure, all collectives fail with errors that repeat it. Reading any of them is enough.
  if (disagreement_) return disagreement_;
  try {
    std::rethrow_exception(error);
  } catch (const MismatchError& mismatch) {
    disagreement_ = add_disagreement(mismatch);
  } catch (const PeerLostError& lost) {  // what a rank gets that makes one call more than the others
    disagreement_ = add_disagreement(lost);
  } catch (const TimeoutError& timeout) {  // the same, while the others are still running
    disagreement_ = add_disagreement(timeout);
  } catch (...) {
    return nullptr;
  }
  return disagreement_;
}

std::shared_ptr<Disagreement> Group::disagreement() {
  const Lock lock(mutex_);
  return disagreement_;
}

void Group::close() {
  is_open_ = false;
  {
    const Lock lock(mutex_);
    if (!connection_) return;
  }
  for (OperationQueue* queue :
       {queue_.get(), send_queue_.get()}) {  // in this order, since callbacks may send
    queue->close();
    queue->drain(deadline_after(timeout()));
  }
  // An operation that is still running on another thread has its own reference to the connection.
  std::shared_ptr<Connection> connection;
  std::vector<std::weak_ptr<Message>> messages;
  {
    const Lock lock(mutex_);
    connection.swap(connection_);
    messages.swap(messages_);
  }
  for (const std::weak_ptr<Message>& each : messages) {
    if (const auto message = each.lock(); message && !message->test()) message->release();
  }
}

bool Group::is_idle() {
  if (queue_->has_pending_calls() || send_queue_->has_pending_calls() || current_wait()) return false;
  const Lock lock(mutex_);
  return !disagreement_ && !(connection_ && connection_->has_exchanges_in_background());
}

void Group::close_for_successor() {
  has_successor_ = true;
  // An idle group is not aborted, since a slower rank would get the error from a collective that this one has
  // completed. Ranks that wait for this one fail anyway when its connections close.
  if (!is_idle()) abort("the program has called reconfigure()");
  // The new members are waiting, so neither a callback nor a send to a frozen rank may take the whole
  // timeout.
  set_timeout(std::chrono::seconds(1));
  close();
}

std::shared_ptr<Group> CurrentGroup::get() const {
  if (process_ != this_process().id) return get_in_forked_child();  // its mutex may be locked forever
  const Lock lock(mutex_);
  return group_;
}

std::shared_ptr<Group> CurrentGroup::replace(Rank rank, std::string generation) {
  const std::shared_ptr<Group> old = get();
  old->require_own("reconfigure");
  if (!old->is_open()) old->throw_closed("reconfigure");
  Group::Identity identity = old->identity();
  identity.generation = std::move(generation);
  identity.is_elastic = true;
  std::shared_ptr<Group> successor = Group::create(rank, old->timeout(), std::move(identity), old.get());
  {
    const Lock lock(mutex_);
    group_ = successor;
  }
  old->close_for_successor();
  return successor;
}

void drain_groups() {
  for (const auto& group : live_groups()) {
    for (OperationQueue* queue : {&group->queue(), &group->send_queue()})
      queue->drain(deadline_after(group->timeout()));
  }
}

void finish_process() {
  for (const auto& group : live_groups()) group->close();
  exit_if_disagreement_is_unread();
  if (current_session() == nullptr) return;
  // A daemon thread may still be inside a collective, but must not call MPI after its end.
  for (const auto& group : live_groups()) {
    if (!group->current_wait()) continue;
    group->abort("the process is exiting");
    poll([&] { return !group->current_wait(); }, Clock::now() + std::chrono::seconds(5));
  }
  end_session();
}

}  // namespace tutti::pytorch
