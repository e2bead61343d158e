// The part of Mailbox that opens and ends requests, and finds those that can no longer complete.
#include "collectives/mailbox/requests.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"
#include "collectives/mailbox/mailbox.hpp"

namespace tutti::collectives {
namespace {

/// Passes between two looks at the clock.
constexpr std::uint32_t passes_between_looks = 64;

/// A request fails this long after its peer has gone, since the last messages may still be on their way.
constexpr Seconds grace_after_loss{0.2};

}  // namespace

std::string describe(const MessageCall& call, const transport::Transport& transport) {
  return fmt::format("{} of {} bytes with tag {} {} {}", call.is_send ? "send" : "receive", call.bytes,
                     call.tag, call.is_send ? "to" : "from",
                     call.peer ? transport.describe(*call.peer) : "any rank");
}

void MessageRequest::wait() {
  mailbox.progress_->habit().note_return();
  if (!is_finished) mailbox.wait_for(*this);
  report();
  if (!error) return;
  if (!call.is_send) mailbox.unseen_->mark_seen();
  std::rethrow_exception(error);
}

bool MessageRequest::test() {
  if (!is_finished) mailbox.progress_->try_advance_all();
  if (!is_finished) return false;
  if (!error) report();
  return true;
}

void ReceiveRequest::report() {
  if (!is_deferred) {
    if (!is_reported.exchange(true)) message.reset();
    return;
  }
  // The lock keeps a second thread from returning before the copy is complete.
  const base::Lock lock(mailbox.progress_->lock());
  if (is_reported.exchange(true)) return;
  if (!error) {
    mailbox.claims().clear(data);
    std::copy_n(message->storage.get(), message->bytes, data.data());
  }
  message.reset();
}

void ReceiveRequest::release(bool /*unwinding*/) {
  if (!is_reported) mailbox.release(*this);
}

void Mailbox::open(MessageRequest& request) {
  progress_->activate(*this);
  open_.push_back(&request);
  request.index = open_.size() - 1;
  if (request.call.is_send) ++open_sends_;
  if (request.call.timeout == Seconds(0)) return;
  request.deadline = base::SteadyClock().now() + request.call.timeout;
  if (next_deadline_ == Seconds(0) || request.deadline < next_deadline_) next_deadline_ = request.deadline;
}

/// The last open request takes the place of this one, so a loop that ends requests must run backwards.
void Mailbox::remove(MessageRequest& request) {
  const std::size_t index = *request.index;
  open_[index] = open_.back();
  open_[index]->index = index;
  open_.pop_back();
  request.index.reset();
  if (request.call.is_send) --open_sends_;
  if (open_.empty()) next_deadline_ = next_warning_ = Seconds(0);
}

/// Another thread may destroy a receive as soon as this returns.
void Mailbox::finish(MessageRequest& request, std::exception_ptr error) {
  remove(request);
  if (request.is_finished) return;  // a send that has timed out
  request.error = std::move(error);
  progress_->announce(request.is_finished);
}

/// Ends a request with an error. Call finish_receives() afterwards.
void Mailbox::give_up(MessageRequest& request, std::exception_ptr error) {
  if (!request.call.is_send)
    withdraw(static_cast<ReceiveRequest&>(request));
  else if (const auto transfer = static_cast<SendRequest&>(request).transfer)
    transport().cancel(*transfer);
  finish(request, std::move(error));
}

void Mailbox::withdraw(ReceiveRequest& request) {
  try {
    matcher_.withdraw(request);
  } catch (const std::bad_alloc&) {
    unseen_->record(describe(request.call, transport()) +
                    " was cancelled, and there was no memory to keep its message");
  }
}

void Mailbox::fail_waiting_receives(const std::exception_ptr& error) {
  for (std::size_t i = open_.size(); i-- > 0;) {
    if (!open_[i]->call.is_send && !static_cast<ReceiveRequest*>(open_[i])->message)
      give_up(*open_[i], error);
  }
}

void Mailbox::check_if_due() {
  const bool may_check_peers = ++passes_ % passes_between_looks == 0;
  if (!may_check_peers && next_deadline_ == Seconds(0)) return;
  const Seconds now = base::SteadyClock().now();
  if (next_deadline_ != Seconds(0) && now > next_deadline_) check_deadlines(now);
  if (may_check_peers && now > next_check_) check_peers(now);
  finish_receives();
}

void Mailbox::check_deadlines(Seconds now) {
  Seconds next{0};
  for (std::size_t i = open_.size(); i-- > 0;) {
    MessageRequest& request = *open_[i];
    if (request.deadline == Seconds(0) || request.is_finished) continue;
    if (request.deadline >= now) {
      next = next == Seconds(0) ? request.deadline : std::min(next, request.deadline);
      continue;
    }
    const std::string title = describe(request.call, transport());
    const auto timeout = [&](const std::string& text) {
      return std::make_exception_ptr(TimeoutError(timeout_text(request.call.timeout, text)));
    };
    if (!request.call.is_send) {
      give_up(request, timeout(title));
    } else if (keep_rest(static_cast<SendRequest&>(request))) {
      request.error = timeout(title + ", which stays queued and must not be sent again");
      progress_->announce(request.is_finished);
    }
  }
  next_deadline_ = next;
}

/// Takes at most about a tenth of the time, however many requests are open.
void Mailbox::check_peers(Seconds now) {
  next_check_ = now + Seconds(1e-3 + 2e-7 * static_cast<double>(open_.size()));
  std::map<std::optional<Rank>, std::string> silences;
  for (std::size_t i = open_.size(); i-- > 0;) {
    MessageRequest& request = *open_[i];
    if (std::exception_ptr error = progress_->error_of([&] { check_peer(request, now, silences); }))
      give_up(request, std::move(error));
  }
  divert_stalled_queues(now);
  if (open_.empty()) return;
  const MessageRequest& oldest = **std::ranges::min_element(open_, {}, &MessageRequest::first_check);
  const Seconds waited = now - oldest.first_check.value_or(now);
  if (waited < std::max(next_warning_, IdleTime().next_warning)) return;
  next_warning_ = 2 * waited;
  progress_->warn_of_wait(waited, describe(oldest.call, transport()));
}

/// Throws PeerLostError if the other end is gone. `silences` caches what the failure detector has said.
void Mailbox::check_peer(MessageRequest& request, Seconds now,
                         std::map<std::optional<Rank>, std::string>& silences) {
  if (detector_.is_aborted())
    base::fail<PeerLostError>("{}: the communicator was aborted", describe(request.call, transport()));
  // Asking the detector takes system calls, which a request that completes soon is spared.
  if (!request.first_check) return static_cast<void>(request.first_check = now);
  const auto* const receive = request.call.is_send ? nullptr : static_cast<ReceiveRequest*>(&request);
  if (receive != nullptr && receive->is_complete()) return;
  const std::optional<Rank> peer = request.call.peer;
  const auto [silence, is_new] = silences.try_emplace(peer);
  if (is_new) silence->second = detector_.silence_of(peer);
  if (silence->second.empty()) return request.gone_since.reset();
  if (!request.gone_since) request.gone_since = now;
  if (now - *request.gone_since <= grace_after_loss) return;
  if (receive != nullptr && receive->message) matcher_.abandon(receive->message->from);
  base::fail<PeerLostError>("{}: {}", describe(request.call, transport()), silence->second);
}

std::vector<std::string> Mailbox::wait_or_cancel(bool only_sends, Seconds timeout) {
  const auto remaining = [&] { return only_sends ? open_sends_ : open_.size(); };
  std::vector<std::string> cancelled;
  std::size_t before = 0;
  Seconds deadline{0};
  progress_->advance_until([&] {
    if (remaining() == 0 || timeout == Seconds(0)) return remaining() == 0;
    const Seconds now = base::SteadyClock().now();
    if (std::exchange(before, remaining()) != remaining()) deadline = now + timeout;
    if (now <= deadline) return false;
    for (std::size_t i = open_.size(); i-- > 0;) {
      if (only_sends && !open_[i]->call.is_send) continue;
      cancelled.push_back(describe(open_[i]->call, transport()));
      give_up(*open_[i], std::make_exception_ptr(Error(
                             cancelled.back() + " was cancelled, because its communicator was destroyed")));
    }
    return true;
  });
  std::ranges::reverse(cancelled);
  return cancelled;
}

std::vector<std::string> Mailbox::finish_deliveries(Seconds timeout) {
  return wait_or_cancel(/*only_sends=*/true, timeout);
}

void Mailbox::close(Seconds timeout) {
  wait_or_cancel(/*only_sends=*/false, timeout);
  const base::Lock lock(progress_->lock());
  progress_->remove_service(*this);
  is_closed_ = true;
  // Sends share the ownership of this object, which would otherwise never be freed.
  queues_.clear();
  transfers_.clear();
}

}  // namespace tutti::collectives
