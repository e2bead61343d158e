#include "collectives/mailbox/mailbox.hpp"

#include <utility>

#include "collectives/mailbox/repeat.hpp"

namespace tutti::collectives {
namespace {

/// The most passes of make_room(), so that an endless stream of messages does not hold up the wait.
constexpr int passes_for_room = 64;

}  // namespace

Mailbox::Mailbox(FailureDetector& detector, std::shared_ptr<ProgressEngine> progress, base::Log log)
    : detector_(detector),
      progress_(std::move(progress)),
      unseen_(std::make_shared<UnseenFailure>(std::move(log))) {}

void Mailbox::use_shared_memory(std::shared_ptr<shm::Group> node, std::vector<Rank> ranks) {
  const base::Lock lock(progress_->lock());
  node_ = std::move(node);
  node_ranks_ = std::move(ranks);
  inbox_ = &node_->inbox(node_->rank());
  uses_transport_ = node_->ranks() < transport().size();
  neighbors_.resize(static_cast<std::size_t>(transport().size()));
  for (Rank r = 0; r < node_->ranks(); ++r) {
    if (r != node_->rank()) neighbor(node_ranks_[static_cast<std::size_t>(r)]) = {&node_->inbox(r), r};
  }
  progress_->add_service(*this);
}

std::uint64_t Mailbox::shared_bytes_sent_to(Rank peer) const {
  return neighbors_.empty() ? 0 : neighbors_[static_cast<std::size_t>(peer)].bytes_sent;
}

Status Mailbox::advance() {
  const bool has_sent = !queues_.empty() && advance_queues();
  const bool has_transferred = !transfers_.empty() && advance_transfers();
  const bool progressed = collect(/*empties_inbox=*/false) || has_sent || has_transferred;
  if (!open_.empty()) check_if_due();
  if (open_.empty()) return Status::complete;
  return progressed ? Status::progressed : Status::waiting;
}

void Mailbox::make_room() {
  if (!inbox_->has_overflowed() && !inbox_->has_detours()) return;
  // The sender has committed the memory.
  int passes = 0;
  repeat_while_moving(progress_->spins() / 8, [&] {
    const bool has_received = collect(/*empties_inbox=*/true);
    if (!advance_queues() && !has_received) return Status::waiting;
    return ++passes < passes_for_room ? Status::progressed : Status::complete;
  });
}

void Mailbox::wait_for(MessageRequest& request) {
  if (!uses_only_inbox(request.call)) return progress_->wait_until(request.is_finished, {});
  progress_->wait_until(request.is_finished, [this, &request](Seconds timeout) {
    const bool is_send = request.call.is_send;
    const shm::Inbox& inbox = *(is_send ? inbox_of(*request.call.peer) : inbox_);
    if (inbox.has_detours()) return progress_->sleep(timeout);
    inbox.sleep(timeout, [&] { return request.is_finished || (!is_send && inbox_->peek() != nullptr); });
  });
}

/// Waits in a blocking call. The request does not use the caller's buffer afterwards, whatever is thrown.
void Mailbox::wait_in_call(MessageRequest& request) {
  try {
    request.wait();
  } catch (...) {
    bool is_delivering = false;
    if (request.call.is_send) {
      const base::Lock lock(progress_->lock());
      if (request.index) leave_behind(static_cast<SendRequest&>(request));
      is_delivering = request.index.has_value();
    }
    request.release(/*unwinding=*/true);
    if (is_delivering) progress_->hand_over();
    throw;
  }
}

}  // namespace tutti::collectives
