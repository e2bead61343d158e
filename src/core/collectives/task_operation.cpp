#include "collectives/task_operation.hpp"

#include <fmt/format.h>

#include <utility>

#include "collectives/signature.hpp"

namespace tutti::collectives {

using transport::ControlMessage;

TaskOperation::TaskOperation(const Call& call, std::uint32_t sequence, FailureDetector& detector,
                             std::unique_ptr<Task> task, CallQueue* queue)
    : detector_(detector),
      sequence_(sequence),
      shown_number_(shown_number(call, sequence)),
      signature_(detector.calls().at(sequence)),
      queue_(queue),
      task_(std::move(task)) {
  if (queue_ != nullptr) number_ = queue_->enter();
}

TaskOperation::~TaskOperation() {
  if (number_ && !detector_.has_failed())
    detector_.report_failure(ControlMessage::Kind::peer_lost, sequence_, label() + ": was cancelled");
}

Status TaskOperation::advance() {
  if (waits_for_turn()) {
    detector_.throw_if_failed([this] { return describe(); });
    return Status::waiting;
  }
  try {
    if (error_) std::rethrow_exception(error_);
    const Status result = task_->advance();
    if (result != Status::waiting) next_inquiry_ = FailureDetector::first_inquiry;
    if (number_ && (result == Status::complete || task_->next_may_start())) {
      number_.reset();
      queue_->leave();
    }
    return result;
  } catch (const std::exception& error) {
    report(error);
    throw;
  }
}

void TaskOperation::run_in_caller() noexcept {
  // The failure is reported by advance(), since that requires the progress lock.
  try {
    task_->run_in_caller();
  } catch (...) {
    error_ = std::current_exception();
  }
}

bool TaskOperation::speaks_for_waiting_ranks() const {
  // The operation at the head of the queue has the warning that names the cause.
  return !waits_for_turn() && !detector_.lower_rank_waits_in(sequence_);
}

void TaskOperation::check_peers(Seconds idle) {
  // Until the operations before this one have ended, it is no failure if a rank does not take part.
  if (waits_for_turn()) return;
  detector_.check_operation(sequence_, idle, next_inquiry_, [this] { return describe(); });
  try {
    // The line above also asks the other ranks which operation they are in. With an idle time of 0, the
    // children do not ask again.
    for (Operation* child : task_->children()) child->check_peers(Seconds(0));
    task_->check(idle);
  } catch (const std::exception& error) {
    report(error);
    throw;
  }
}

void TaskOperation::cancel(const std::string& reason) noexcept {
  detector_.report_failure(ControlMessage::Kind::timeout, sequence_, reason);
  for (Operation* child : task_->children()) child->cancel(reason);
  task_->cancel(reason);
}

/// Reports the task's error to all ranks. Errors caused by a peer or by the system are rethrown here, with
/// the operation's name added. For others, such as a wrong argument, it returns and the caller rethrows the
/// original.
void TaskOperation::report(const std::exception& error) {
  const bool lost_peer = dynamic_cast<const PeerLostError*>(&error) != nullptr;
  // The peer may have reported the reason before it ended.
  if (lost_peer)
    detector_.check_operation(sequence_, Seconds(0), next_inquiry_, [this] { return describe(); });
  std::string text = error.what();
  if (const auto* wrong = dynamic_cast<const transport::WrongOperationError*>(&error))
    text = fmt::format("{} called {}; {}", detector_.transport().describe(wrong->peer),
                       difference(signature_, wrong->found), mismatch_advice);
  if (dynamic_cast<const NamesOperation*>(&error) == nullptr) text = fmt::format("{}: {}", label(), text);
  const ControlMessage::Kind kind = failure_kind(error);
  detector_.report_failure(kind, sequence_, text);
  task_->cancel(text);
  if (dynamic_cast<const SystemError*>(&error) != nullptr) throw NamedFailure<SystemError>(text);
  const bool caused_by_peer = lost_peer || kind != ControlMessage::Kind::peer_lost;
  if (caused_by_peer) throw_failure(kind, text);
}

std::string TaskOperation::label() const {
  const transport::Transport& transport = detector_.transport();
  return label_of(shown_number_, signature_, transport.describe(transport.rank()));
}

std::string TaskOperation::describe() const {
  if (waits_for_turn()) return label() + ": waits for the operation before it";
  const std::vector<Operation*> children = task_->children();
  const std::string awaited =
      children.empty() ? fmt::format("{}: {}", label(), task_->waiting_for()) : children.front()->describe();
  // A child on the same communicator has said it already.
  const std::string absent = detector_.describe_absent();
  return awaited.ends_with(absent) ? awaited : awaited + absent;
}

}  // namespace tutti::collectives
