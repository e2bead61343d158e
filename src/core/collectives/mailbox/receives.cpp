// The part of Mailbox that receives messages.
#include <algorithm>
#include <utility>

#include "base/error.hpp"
#include "base/wait.hpp"
#include "collectives/mailbox/mailbox.hpp"

namespace tutti::collectives {
namespace {

/// The most parts that one pass takes from the inbox, so that other operations are not held up.
constexpr std::uint32_t parts_per_pass = 64;

constexpr std::uint32_t looks_between_rounds = 8;

}  // namespace

void Mailbox::receive(const MessageCall& call, std::span<std::byte> data, const Envelope& envelope) {
  ReceiveRequest request(*this, call, data, envelope);
  const bool is_local = uses_only_inbox(call);
  // A brief wait without the lock lets a short message bypass the matcher.
  std::uint32_t spins = is_local && is_quiet_.load(std::memory_order_acquire) ? progress_->spins() / 8 : 0;
  for (; spins > 0 && inbox_->peek() == nullptr; --spins) base::pause_processor();
  {
    const base::Lock lock(progress_->lock());
    request.is_deferred = claims().clear(data);
    if (is_local && take_directly(request)) return;
    post(request);
  }
  wait_in_call(request);
}

BufferClaims& Mailbox::claims() {
  std::shared_ptr<BufferClaims>& claims = progress_->buffer_claims();
  if (!claims) claims = std::make_shared<BufferClaims>();
  return *claims;
}

/// Completes a receive that is not posted, if its whole message is the next part in the inbox, and no other
/// receive or message could come first.
bool Mailbox::take_directly(ReceiveRequest& request) {
  inbox_->prepare();
  const bool is_quiet = open_.empty() && !matcher_.has_messages();
  is_quiet_.store(is_quiet, std::memory_order_release);
  const shm::Inbox::Cell* const part = is_quiet ? inbox_->peek() : nullptr;
  if (part == nullptr || part->bytes != part->message_bytes || part->tag != request.tag) return false;
  const Rank from = node_ranks_[part->sender];
  if (from != request.from.value_or(from) || !request.accepts(part->bytes)) return false;
  transport().note_message_beside(from, part->bytes, /*is_send=*/false);
  request.envelope.fill(from, part->bytes);
  matcher_.note_bypass(request, from, part->bytes);
  inbox_->take(*part, request.data.data());
  inbox_->wake_sleepers();
  return true;
}

std::shared_ptr<Awaitable> Mailbox::start_receive(const MessageCall& call, std::span<std::byte> data,
                                                  const Envelope& envelope) {
  progress_->habit().note_return();
  auto request = std::make_shared<ReceiveRequest>(*this, call, data, envelope);
  request->mailbox_owner = shared_from_this();
  {
    const base::Lock lock(progress_->lock());
    request->is_deferred = claims().clear(data);
    claims().add(request);
    if (!request->is_deferred && uses_only_inbox(call) && take_directly(*request))
      request->is_finished.store(true, std::memory_order_release);
    else
      post(*request);
  }
  try {
    if (!request->is_finished) progress_->hand_over();
  } catch (...) {  // the thread could not be started
    release(*request);
    throw;
  }
  return request;
}

void Mailbox::post(ReceiveRequest& request) {
  if (inbox_ != nullptr) inbox_->prepare();
  open(request);
  if (std::exception_ptr error = progress_->error_of([&] { matcher_.post(request); }))
    return finish(request, std::move(error));
  collect(/*empties_inbox=*/false);
}

/// Takes the messages that have arrived, and finishes their receives.
bool Mailbox::collect(bool empties_inbox) {
  bool progressed = false;
  const std::exception_ptr error = progress_->error_of([&] {
    try {
      progressed = inbox_ != nullptr && read_inbox(empties_inbox, parts_per_pass);
      if (uses_transport_ || inbox_->has_detours()) progressed = read_transport() || progressed;
    } catch (const std::bad_alloc&) {
      base::fail<SystemError>("{} has no memory for a message that is arriving; free some, and receive again",
                              transport().describe(transport().rank()));
    }
  });
  progressed = finish_receives() || progressed;
  if (error) fail_waiting_receives(error);
  return progressed;
}

/// The sender of the only open request, if that is a receive. Looking for its messages alone is faster. The
/// others may be waiting to get rid of theirs, so every few calls return nothing.
std::optional<Rank> Mailbox::only_awaited_rank() {
  if (open_.size() != 1 || open_.front()->call.is_send || ++looks_ % looks_between_rounds == 0) return {};
  if (inbox_ != nullptr && inbox_->has_detours()) return {};
  return open_.front()->call.peer;
}

/// Returns whether anything has arrived.
bool Mailbox::read_transport() {
  const std::optional<Rank> awaited = only_awaited_rank();
  bool has_taken = false;
  while (taken_ || (taken_ = transport().take_message(awaited))) {
    has_taken = true;
    const Rank from = taken_->peer;
    const bool is_detour = inbox_of(from) != nullptr;
    if (is_detour) read_inbox(/*empties_inbox=*/true, inbox_->capacity());
    const bool is_rest = is_detour && inbox_->next_detour_is_rest(neighbor(from).member);
    const bool is_first = !is_rest && taken_->bytes_before == 0;
    const bool is_last = taken_->bytes_after == 0;
    if (is_first && !is_last) matcher_.begin(from, taken_->tag, taken_->whole_bytes());
    transport::UserMessage message = *std::exchange(taken_, std::nullopt);
    if (is_detour && is_last) inbox_->count_detour(neighbor(from).member, -1, is_rest);
    is_first&& is_last ? matcher_.add(std::move(message)) : matcher_.add_part(message);
    // Looking for more would delay the caller.
    if (matcher_.has_complete() && !matcher_.is_waiting()) break;
  }
  return has_taken;
}

bool Mailbox::read_inbox(bool empties_inbox, std::uint32_t most_parts) {
  std::uint32_t parts = 0;
  for (; parts < most_parts && (empties_inbox || matcher_.is_waiting()); ++parts) {
    const shm::Inbox::Cell* const part = inbox_->peek();
    if (part == nullptr) break;
    const Rank from = node_ranks_[part->sender];
    const std::size_t bytes = part->bytes;
    if (part->is_first) {
      matcher_.begin(from, part->tag, part->message_bytes, bytes == part->message_bytes);
      transport().note_message_beside(from, part->message_bytes, /*is_send=*/false);
    }
    inbox_->take(*part, matcher_.next_bytes(from));
    matcher_.note_arrived(from, bytes);
  }
  if (parts > 0) inbox_->wake_sleepers();
  return parts > 0;
}

bool Mailbox::finish_receives() {
  bool has_finished = false;
  while (PostedReceive* const complete = matcher_.take_complete()) {
    auto& request = static_cast<ReceiveRequest&>(*complete);
    const Message& message = *request.message;
    request.envelope.fill(message.from, message.bytes);
    std::exception_ptr error;
    if (!request.accepts(message.bytes)) {
      const std::string text =
          fmt::format("{}: {} sent {} bytes; send and receive a message with the same size",
                      describe(request.call, transport()), transport().describe(message.from), message.bytes);
      unseen_->record(text);  // unlike a timeout, this affects the exit status
      error = std::make_exception_ptr(MismatchError(text));
    }
    finish(request, std::move(error));
    has_finished = true;
  }
  return has_finished;
}

void Mailbox::release(ReceiveRequest& request) {
  const base::Lock lock(progress_->lock());
  if (is_closed_) return;
  if (request.index || request.message) withdraw(request);
  if (request.index) remove(request);
  request.is_reported = true;
  finish_receives();
}

}  // namespace tutti::collectives
