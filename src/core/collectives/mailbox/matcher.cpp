#include "collectives/mailbox/matcher.hpp"

#include <algorithm>
#include <utility>

namespace tutti::collectives {
namespace {

/// Moves what has arrived of a message from the buffer of its receive to memory of its own.
void take_back(Message& message, const PostedReceive& receive) {
  if (!message.storage) {
    message.storage = transport::allocate_payload(message.bytes);
    std::copy_n(receive.data.data(), message.arrived, message.storage.get());
  }
  message.was_returned = true;
}

bool may_write(const PostedReceive& receive, std::size_t bytes) {
  return receive.accepts(bytes) && !receive.is_deferred;
}

}  // namespace

void Matcher::post(PostedReceive& receive) {
  receive.number = next_number_++;
  find_message(receive);
  ++posted_;
}

void Matcher::find_message(PostedReceive& receive) {
  Message* const message = messages_.oldest(receive.from, receive.tag);
  // An older receive may be waiting for the end of an incomplete message.
  if (message != nullptr &&
      (message->is_complete() || oldest_receive(message->from, message->tag) == nullptr))
    give(take_unmatched(*message), receive);
  else
    receives_.insert(receive.from, receive);
}

void Matcher::withdraw(PostedReceive& receive) {
  if (!receive.is_complete() || std::erase(complete_, &receive) > 0) --posted_;
  if (!receive.message) return receives_.erase(receive.from, receive);
  Message message = *std::exchange(receive.message, std::nullopt);
  if (!message.is_complete()) arriving_[static_cast<std::size_t>(message.from)] = nullptr;
  take_back(message, receive);
  PostedReceive* const next = receive_for(message.from, message.tag, message.is_complete());
  place(std::move(message), next);
}

void Matcher::defer(PostedReceive& receive) {
  if (receive.message) take_back(*receive.message, receive);
  receive.is_deferred = true;
}

void Matcher::add(transport::UserMessage message) {
  abandon(message.peer);
  place({message.peer, message.tag, message.bytes, message.bytes, next_number_++, std::move(message.data)},
        oldest_receive(message.peer, message.tag));
}

void Matcher::add_part(const transport::UserMessage& part) {
  const Message* const message = arriving(part.peer);
  if (message == nullptr || message->bytes - message->arrived != part.bytes + part.bytes_after) return;
  std::copy_n(part.data.get(), part.bytes, next_bytes(part.peer));
  note_arrived(part.peer, part.bytes);
}

void Matcher::begin(Rank from, std::uint32_t tag, std::size_t bytes, bool is_at_hand) {
  abandon(from);
  if (arriving_.size() <= static_cast<std::size_t>(from))
    arriving_.resize(static_cast<std::size_t>(from) + 1);
  PostedReceive* const receive = receive_for(from, tag, is_at_hand || bytes == 0);
  const bool is_direct = receive != nullptr && may_write(*receive, bytes);
  place({from, tag, bytes, 0, next_number_++, is_direct ? nullptr : transport::allocate_payload(bytes)},
        receive);
}

std::byte* Matcher::next_bytes(Rank from) const {
  const Message* const message = arriving(from);
  if (message == nullptr) return nullptr;
  return (message->storage ? message->storage.get() : message->receive->data.data()) + message->arrived;
}

void Matcher::note_arrived(Rank from, std::size_t bytes) {
  Message* const message = arriving(from);
  if (message == nullptr) return;
  message->arrived += bytes;
  if (!message->is_complete()) return;
  arriving_[static_cast<std::size_t>(from)] = nullptr;
  if (message->receive != nullptr) return track(*message);
  if (PostedReceive* const receive = oldest_receive(from, message->tag))
    place(take_unmatched(*message), receive);
  else
    messages_.insert(std::nullopt, *message);
}

void Matcher::abandon(Rank from) {
  Message* const message = arriving(from);
  if (message == nullptr) return;
  arriving_[static_cast<std::size_t>(from)] = nullptr;
  PostedReceive* const receive = message->receive;
  if (receive == nullptr) return static_cast<void>(take_unmatched(*message));
  receive->message.reset();
  find_message(*receive);
}

PostedReceive* Matcher::take_complete() {
  if (complete_.empty()) return nullptr;
  PostedReceive* const receive = complete_.back();
  complete_.pop_back();
  --posted_;
  const Message& message = *receive->message;
  if (message.storage && may_write(*receive, message.bytes))
    std::copy_n(message.storage.get(), message.bytes, receive->data.data());
  return receive;
}

PostedReceive* Matcher::oldest_receive(Rank from, std::uint32_t tag) const {
  PostedReceive* const named = receives_.oldest(from, tag);
  PostedReceive* const any = receives_.oldest(std::nullopt, tag);
  return named == nullptr || (any != nullptr && any->number < named->number) ? any : named;
}

PostedReceive* Matcher::receive_for(Rank from, std::uint32_t tag, bool is_complete) const {
  PostedReceive* const oldest = oldest_receive(from, tag);
  return oldest != nullptr && (is_complete || oldest->from) ? oldest : nullptr;
}

/// Gives a message to a waiting receive, or keeps it if that is null.
void Matcher::place(Message message, PostedReceive* receive) {
  if (receive != nullptr) {
    receives_.erase(receive->from, *receive);
    return give(std::move(message), *receive);
  }
  message.receive = nullptr;
  Message& kept = unmatched_.emplace(message.number, std::move(message)).first->second;
  messages_.insert(kept.from, kept);
  if (kept.is_complete()) messages_.insert(std::nullopt, kept);
  track(kept);
}

void Matcher::give(Message message, PostedReceive& receive) {
  // A returned message stays in its own memory. A program that polls with short timeouts would otherwise copy
  // it back and forth.
  if (message.storage && !message.is_complete() && !message.was_returned &&
      may_write(receive, message.bytes)) {
    std::copy_n(message.storage.get(), message.arrived, receive.data.data());
    message.storage.reset();
  }
  message.receive = &receive;
  track(receive.message.emplace(std::move(message)));
}

/// Must be called after a message has moved or become complete.
void Matcher::track(Message& message) {
  if (!message.is_complete())
    arriving_[static_cast<std::size_t>(message.from)] = &message;
  else if (message.receive != nullptr)
    complete_.push_back(message.receive);
}

Message Matcher::take_unmatched(Message& message) {
  messages_.erase(message.from, message);
  messages_.erase(std::nullopt, message);
  return std::move(unmatched_.extract(message.number).mapped());
}

}  // namespace tutti::collectives
