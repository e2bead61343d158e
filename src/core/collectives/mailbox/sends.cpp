// The part of Mailbox that sends messages.
#include <algorithm>
#include <utility>

#include "collectives/mailbox/mailbox.hpp"
#include "collectives/mailbox/repeat.hpp"

namespace tutti::collectives {
namespace {

/// The most unfinished transfers that one pass tests.
constexpr int tests_per_pass = 16;

/// Copying this many bytes takes about as long as one attempt to put a part into a full inbox.
constexpr std::size_t bytes_per_attempt = 256;

/// Another sender usually unlocks an inbox within so many attempts.
constexpr std::size_t attempts_for_lock = 32;

}  // namespace

void Mailbox::send(const MessageCall& call, std::span<const std::byte> data) {
  std::shared_ptr<SendRequest> request;
  {
    const base::Lock lock(progress_->lock());
    request = begin_send(call, data);
  }
  if (request) wait_in_call(*request);
}

std::shared_ptr<Awaitable> Mailbox::start_send(const MessageCall& call, std::span<const std::byte> data) {
  std::shared_ptr<SendRequest> request;
  progress_->habit().note_return();
  {
    const base::Lock lock(progress_->lock());
    request = begin_send(call, data);
    if (!request) return nullptr;
    request->mailbox_owner = shared_from_this();
    if (!request->is_finished)
      request->transfer ? leave_behind(*request) : send_while_receiver_follows(*request);
  }
  if (!request->is_finished) progress_->hand_over();
  return request;
}

/// Sends what can leave at once, and returns null if that is everything. The caller's buffer may remain in
/// use.
std::shared_ptr<SendRequest> Mailbox::begin_send(const MessageCall& call, std::span<const std::byte> data) {
  const Rank to = *call.peer;
  shm::Outgoing message{call.tag, data};
  std::optional<transport::RequestId> request_id;
  std::exception_ptr error = progress_->error_of([&] {
    shm::Inbox* const inbox = inbox_of(to);
    if (inbox != nullptr) inbox->prepare();
    if (inbox != nullptr && !inbox->has_detours_from(node_->rank())) {
      if (!queues_.contains(to)) put(to, message);
    } else if (to == transport().rank()) {
      matcher_.add(transport::copied_message(to, call.tag, data));
      message = {.has_begun = true};
      finish_receives();
    } else {
      request_id = transfer(to, message);
      if (transport().test(*request_id)) request_id.reset();
    }
  });
  if (!error && !request_id && message.is_sent()) return nullptr;
  std::shared_ptr<SendRequest> request;
  try {
    request = std::make_shared<SendRequest>(*this, call);
    request->transfer = request_id;
    request->message = message;
    open(*request);
    if (error)
      give_up(*request, std::move(error));
    else if (request_id)
      transfers_.push_back(request);
    else
      queues_[to].push_back(request);
  } catch (const std::bad_alloc&) {
    if (request && request->index) remove(*request);
    if (request_id) transport().keep_rest(*request_id);
    throw;
  }
  return request;
}

/// Frees the caller's buffer. While the receiver makes room, waiting for it is faster than a copy of the
/// rest. The wait for a stalled receiver takes at most about as long as that copy would.
void Mailbox::send_while_receiver_follows(SendRequest& request) {
  const auto patience = std::min<std::size_t>(
      progress_->spins(), attempts_for_lock + request.message.rest.size() / bytes_per_attempt);
  repeat_while_moving(patience, [&] {
    // The neighbor may be in this loop too, and wait for room in this rank's inbox.
    collect(/*empties_inbox=*/false);
    const bool progressed = advance_queues();
    return request.is_finished ? Status::complete : progressed ? Status::progressed : Status::waiting;
  });
  if (!request.is_finished) leave_behind(request);
}

/// Makes sure that an open send is delivered although its caller returns, and may never call tutti again.
void Mailbox::leave_behind(SendRequest& request) {
  if (request.transfer || progress_->has_thread())
    keep_rest(request);
  else
    divert(*request.call.peer);
}

/// Copies the unsent end of a message out of the caller's buffer. If there is no memory for it, the send
/// fails, and this returns false.
bool Mailbox::keep_rest(SendRequest& request) {
  if (request.transfer) transport().keep_rest(*request.transfer);
  std::span<const std::byte>& rest = request.message.rest;
  if (request.storage || rest.empty()) return true;
  const std::exception_ptr error = progress_->error_of([&] {
    request.storage = transport::copied_message(0, 0, rest).data;
    rest = {request.storage.get(), rest.size()};
  });
  if (error) give_up(request, error);
  return !error;
}

bool Mailbox::put(Rank to, shm::Outgoing& message) {
  const shm::Outgoing before = message;
  if (!neighbor(to).inbox->put(node_->rank(), message)) return false;
  const std::size_t bytes = before.rest.size() - message.rest.size();
  neighbor(to).bytes_sent += bytes;
  traffic_.bytes += bytes;
  if (before.has_begun) return true;
  ++traffic_.messages;
  transport().note_message_beside(to, message.bytes, /*is_send=*/true);
  return true;
}

/// Passes the rest of a message to the transport, which may go on using its memory.
transport::RequestId Mailbox::transfer(Rank to, shm::Outgoing& message) {
  shm::Inbox* const inbox = inbox_of(to);
  const bool is_rest = message.has_begun;
  // The detour is counted first, so that the counters are never negative.
  if (inbox != nullptr) inbox->count_detour(node_->rank(), 1, is_rest);
  try {
    const transport::RequestId id = transport().send_message(to, message.tag, message.rest);
    message = {.has_begun = true};
    if (inbox != nullptr) inbox->wake_sleepers();
    return id;
  } catch (...) {
    if (inbox != nullptr) inbox->count_detour(node_->rank(), -1, is_rest);
    throw;
  }
}

/// Lets all sends that wait for room in an inbox take a detour.
void Mailbox::divert(Rank to) {
  const auto queue = queues_.extract(to);
  for (const std::shared_ptr<SendRequest>& request : queue.mapped()) {
    if (!request->index) continue;
    const std::exception_ptr error = progress_->error_of([&] {
      request->transfer = transfer(to, request->message);
      transport().keep_rest(*request->transfer);
      transfers_.push_back(request);
    });
    request->storage.reset();
    if (error) give_up(*request, error);
  }
}

/// A detour takes several copies, so a send first waits for a multiple of their time.
void Mailbox::divert_stalled_queues(Seconds now) {
  std::vector<Rank> stalled;
  for (const auto& [to, queue] : queues_) {
    SendRequest& first = *queue.front();
    const std::size_t bytes = first.message.rest.size();
    if (std::exchange(first.stalled_bytes, bytes) != bytes || !first.stalled_since) first.stalled_since = now;
    if (now - *first.stalled_since > Seconds(0.02 + 5e-9 * static_cast<double>(bytes))) stalled.push_back(to);
  }
  for (const Rank to : stalled) divert(to);
}

bool Mailbox::advance_queues() {
  bool progressed = false;
  for (auto& [to, queue] : queues_) {
    for (; !queue.empty(); queue.pop_front()) {
      SendRequest& request = *queue.front();
      if (!request.index) continue;  // it was given up
      progressed = put(to, request.message) || progressed;
      if (!request.message.is_sent()) break;
      finish(request, nullptr);
    }
  }
  std::erase_if(queues_, [](const auto& entry) { return entry.second.empty(); });
  return progressed;
}

/// Unfinished transfers move to the end of the list, so all have their turn.
bool Mailbox::advance_transfers() {
  bool progressed = false;
  for (auto left = std::min<std::size_t>(tests_per_pass, transfers_.size());
       left > 0 && !transfers_.empty();) {
    SendRequest& request = *transfers_.front();
    const std::exception_ptr error = progress_->error_of([&] {
      if (request.index && transport().test(*request.transfer)) finish(request, nullptr);
    });
    if (error) give_up(request, error);
    if (request.index) {
      transfers_.splice(transfers_.end(), transfers_, transfers_.begin());
      --left;
    } else {
      transfers_.pop_front();
      progressed = true;
    }
  }
  return progressed;
}

}  // namespace tutti::collectives
