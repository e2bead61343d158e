#include "operation_queue.hpp"

#include <pthread.h>

#include <algorithm>
#include <thread>
#include <utility>

#include "tutti/error.hpp"

namespace tutti::pytorch {
namespace {

/// A callback counts as blocked if it uses less than 10 % of a CPU for this long.
constexpr std::chrono::seconds blocked_after{1};
/// Polling interval for the CPU time of a callback. It is also the grace period after the deadline of a
/// queued call. It lets the running call time out first, whose error names the straggler.
constexpr std::chrono::milliseconds check_interval{100};

/// On a thread of a queue: that queue, and the call that the thread is running.
thread_local const OperationQueue* own_queue = nullptr;
thread_local OperationQueue::Call* own_call = nullptr;

}  // namespace

bool OperationQueue::add(const std::shared_ptr<Call>& call) {
  {
    const Lock lock(mutex_);
    if (is_closed_ && own_queue != this) return false;
    entries_.insert(insertion_point(), {.call = call});
    deadlines_.insert(call->deadline);
    if (free_threads_ == 0) wake_thread();
  }
  has_work_.notify_one();  // outside the mutex, or the woken thread would block on it
  return true;
}

bool OperationQueue::try_begin_inline() {
  const Lock lock(mutex_);
  if (is_closed_ || is_executing_ || failure_) return false;
  const bool is_next_in_line = insertion_point() == entries_.begin();
  if (!is_next_in_line) return false;
  is_executing_ = true;
  return true;
}

void OperationQueue::end_inline() {
  const Lock lock(mutex_);
  is_executing_ = false;
  progress_.reset();
  wake_thread();
}

void OperationQueue::reserve(const std::shared_ptr<Call>& call) {
  const Lock lock(mutex_);
  if (call->placeholder_ || call->state_ == Call::State::complete) return;
  move_placeholder_behind(*call);
  call->placeholder_ = entries_.insert(insertion_point(), {.call = call, .is_placeholder = true});
  if (call->state_ == Call::State::notifying) {  // run() has not expected callbacks
    wake_thread();
    has_ended_.notify_all();
  }
}

bool OperationQueue::wait(const Call& call, Clock::time_point until) {
  const Lock lock(mutex_);
  move_placeholder_behind(call);
  while (call.state_ != Call::State::complete) {
    const bool is_executed = call.state_ == Call::State::notifying;
    const Clock::time_point now = Clock::now();
    if (is_executed && (own_queue != nullptr || now >= call.deadline)) break;
    if (now >= until) return false;
    mutex_.wait(has_ended_, is_executed ? std::min(until, call.deadline) : until);
  }
  return true;
}

void OperationQueue::drain(Clock::time_point until) {
  if (own_queue == this) return;
  until += 2 * check_interval;  // calls with this deadline need a moment to fail
  const Lock lock(mutex_);
  while ((busy_threads_ > 0 || !deadlines_.empty()) && Clock::now() < until) mutex_.wait(has_ended_, until);
}

bool OperationQueue::has_pending_calls() {
  const Lock lock(mutex_);
  return is_executing_ || !deadlines_.empty();
}

void OperationQueue::close() {
  const Lock lock(mutex_);
  is_closed_ = true;
  has_work_.notify_all();
}

void OperationQueue::run_thread() {
  own_queue = this;
  const Lock lock(mutex_);
  for (;;) {
    if (const auto position = next_call(); position != entries_.end()) {
      run(position);
    } else if (!deadlines_.empty()) {
      next_wakeup_ = next_check();
      mutex_.wait(has_work_, *next_wakeup_);
      next_wakeup_.reset();
    } else if (!is_closed_) {
      mutex_.wait(has_work_, deadline_after({}));
    } else {
      --free_threads_;
      has_work_.notify_all();  // others may be waiting for a deadline that no longer exists
      return;
    }
  }
}

void OperationQueue::run(Position position) {
  const std::shared_ptr<Call> call = std::move(position->call);
  const std::exception_ptr failure = failure_;
  entries_.erase(position);
  deadlines_.erase(deadlines_.find(call->deadline));
  --free_threads_;
  ++busy_threads_;
  own_call = call.get();

  if (!failure) is_executing_ = true;
  const bool needs_earlier_wakeup = !deadlines_.empty() && (!next_wakeup_ || next_check() < *next_wakeup_);
  if (needs_earlier_wakeup) wake_thread();
  mutex_.unlock();
  call->execute(failure);
  mutex_.lock();
  if (!failure) is_executing_ = false;
  progress_.reset();

  call->state_ = Call::State::notifying;
  pthread_getcpuclockid(pthread_self(), &call->cpu_clock_);
  if (call->placeholder_) {  // there may be callbacks, and they may take long
    wake_thread();
    has_ended_.notify_all();
  }
  mutex_.unlock();
  call->notify();
  mutex_.lock();
  call->state_ = Call::State::complete;
  remove_placeholder(*call);

  // Freeing tensors may need the GIL, so nobody should have to wait for it.
  mutex_.unlock();
  has_ended_.notify_all();
  call->execute = nullptr;
  call->notify = nullptr;
  mutex_.lock();
  own_call = nullptr;
  ++free_threads_;
  if (--busy_threads_ == 0 && deadlines_.empty()) has_ended_.notify_all();
}

OperationQueue::Position OperationQueue::next_call() {
  if (deadlines_.empty()) return entries_.end();
  if (!failure_ && Clock::now() >= *deadlines_.begin() + check_interval) {
    failure_ = std::make_exception_ptr(TimeoutError(
        "an operation was still waiting for an earlier one, or for its callbacks; the group cannot be used "
        "any more"));
  }
  if (failure_)
    return std::find_if(entries_.begin(), entries_.end(), [](const Entry& e) { return !e.is_placeholder; });
  if (Call* const call = blocking_call(); call != nullptr && is_blocked(*call)) remove_placeholder(*call);
  return is_executing_ || entries_.front().is_placeholder ? entries_.end() : entries_.begin();
}

Clock::time_point OperationQueue::next_check() const {
  const Clock::time_point expiry = *deadlines_.begin() + check_interval;
  // A placeholder can come to hold up the queue without an event that wakes a thread.
  const bool has_placeholders = entries_.size() > deadlines_.size();
  return has_placeholders ? std::min(expiry, Clock::now() + check_interval) : expiry;
}

OperationQueue::Call* OperationQueue::blocking_call() const {
  const Entry& first = entries_.front();
  const bool is_in_callbacks = first.is_placeholder && first.call->state_ == Call::State::notifying;
  return is_in_callbacks && !is_executing_ ? first.call.get() : nullptr;
}

bool OperationQueue::is_blocked(const Call& call) {
  timespec time{};
  clock_gettime(call.cpu_clock_, &time);
  const auto cpu_time = std::chrono::seconds(time.tv_sec) + std::chrono::nanoseconds(time.tv_nsec);
  // A waiting thread is not quite idle: waits for messages and for other groups poll, as do loops with a
  // sleep.
  const bool has_computed =
      !progress_ || cpu_time - progress_->cpu_time > std::chrono::nanoseconds(blocked_after) / 10;
  if (has_computed) progress_ = {.cpu_time = cpu_time, .seen = Clock::now()};
  return Clock::now() - progress_->seen >= blocked_after;
}

OperationQueue::Position OperationQueue::insertion_point() {
  return own_queue == this ? own_call->placeholder_.value_or(entries_.end()) : entries_.end();
}

void OperationQueue::move_placeholder_behind(const Call& call) {
  const auto is_call = [&call](const Entry& entry) {
    return entry.call.get() == &call && !entry.is_placeholder;
  };
  // Outside of a callback, and without a placeholder, the range is empty.
  const auto awaited = std::find_if(insertion_point(), entries_.end(), is_call);
  if (awaited == entries_.end()) return;
  entries_.splice(std::next(awaited), entries_, *own_call->placeholder_);
  progress_.reset();
  wake_thread();
}

void OperationQueue::remove_placeholder(Call& call) {
  if (!call.placeholder_) return;
  entries_.erase(*std::exchange(call.placeholder_, std::nullopt));
  progress_.reset();
}

void OperationQueue::wake_thread() {
  if (deadlines_.empty()) return;
  if (free_threads_ > 0) {
    has_work_.notify_one();
    return;
  }
  // The threads are detached, because a callback may never return, or may itself destroy the group.
  std::thread([self = shared_from_this()] { self->run_thread(); }).detach();
  ++free_threads_;
}

}  // namespace tutti::pytorch
