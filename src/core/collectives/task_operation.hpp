#pragma once

#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/call.hpp"
#include "collectives/failure_detector.hpp"

namespace tutti::collectives {

/// The work of one collective call on this rank. Derive from it to add a way to communicate. TaskOperation
/// adds what all calls need: their order, checks of the other ranks, and error reports.
class Task : private base::NonCopyable {
 public:
  /// Cancels unfinished messages.
  virtual ~Task() = default;

  /// Does all work that is possible without waiting. Throws if the task fails; the text need not name the
  /// operation. Must not be called again after it returned Status::complete or threw.
  virtual Status advance() = 0;
  /// Describes what the task waits for, such as "waits for the sums of other ranks". Not used if the task has
  /// children.
  virtual std::string waiting_for() const = 0;

  /// The unfinished operations that the task consists of. The first one is the one that it waits for.
  virtual std::vector<Operation*> children() const { return {}; }

  /// See Operation::fraction_done().
  virtual double fraction_done() const {
    const std::vector<Operation*> parts = children();
    return parts.empty() ? 0 : parts.front()->fraction_done();
  }

  /// Whether the next call of the CallQueue may start, although this one is not complete.
  virtual bool next_may_start() const { return false; }

  /// False while the task may still find a fault that all ranks must learn of. See with_agreement().
  virtual bool has_checked_peers() const { return true; }

  /// Does the rest of the work in the thread of the caller, which it may block. Called after advance() has
  /// returned Status::run_in_caller, and followed by another call of advance().
  virtual void run_in_caller() {}

  /// Checks what the other ranks cannot report, such as errors of a device. `idle` is the time since the last
  /// progress. Throws if the task cannot complete.
  virtual void check(Seconds /*idle*/) {}

  /// See Operation::stream_order() and is_enqueued().
  virtual std::function<void()> stream_order() { return {}; }

  virtual bool is_enqueued() const { return false; }

  /// Ends the work after a failure on any rank. The buffers are not accessed afterwards.
  virtual void cancel(const std::string& /*reason*/) noexcept {}
};

/// Starts tasks one after another, in the order of their calls, which is the same on every rank.
class CallQueue {
 public:
  /// Returns the number of a new call.
  std::uint64_t enter() { return next_++; }

  bool is_next(std::uint64_t number) const { return number == current_; }

  /// Lets the next call start.
  void leave() { ++current_; }

 private:
  std::uint64_t next_ = 0;
  std::uint64_t current_ = 0;
};

/// Executes a task as an operation. If the task fails, all ranks get the reason, with the name of the
/// operation.
class TaskOperation final : public Operation {
 public:
  /// `sequence` is the number of the call in its communicator, to which `detector` belongs. If `queue` is not
  /// null, the task starts after all earlier ones of the queue. Both must outlive the operation.
  TaskOperation(const Call& call, std::uint32_t sequence, FailureDetector& detector,
                std::unique_ptr<Task> task, CallQueue* queue = nullptr);
  /// Reports a failure if later calls of the queue would wait for this one.
  ~TaskOperation() override;

  Status advance() override;
  std::string describe() const override;
  bool speaks_for_waiting_ranks() const override;
  void check_peers(Seconds idle) override;
  void cancel(const std::string& reason) noexcept override;
  void run_in_caller() noexcept override;

  std::function<void()> stream_order() override { return task_->stream_order(); }

  double fraction_done() const override { return task_->fraction_done(); }

  bool is_enqueued() const override { return task_->is_enqueued(); }

 private:
  bool waits_for_turn() const { return number_ && !queue_->is_next(*number_); }

  std::string label() const;
  void report(const std::exception& error);

  FailureDetector& detector_;
  const std::uint32_t sequence_;
  const std::uint32_t shown_number_;  ///< number of the operation in error messages
  const transport::Signature signature_;
  CallQueue* queue_;
  std::optional<std::uint64_t> number_;  ///< number in the queue; empty if the next call may start
  Seconds next_inquiry_ = FailureDetector::first_inquiry;  ///< see FailureDetector::check_operation()
  std::exception_ptr error_;                               ///< thrown by Task::run_in_caller()
  std::unique_ptr<Task> task_;
};

}  // namespace tutti::collectives
