#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <optional>
#include <span>

#include "base/clock.hpp"
#include "collectives/awaitable.hpp"
#include "collectives/mailbox/matcher.hpp"
#include "collectives/shm/inbox.hpp"
#include "transport/transport.hpp"

/// The state of a send or a receive that did not complete at once. Mailbox changes it under the progress
/// lock.
namespace tutti::collectives {

class Mailbox;

/// The arguments that sends and receives have in common.
struct MessageCall {
  bool is_send = false;
  std::optional<Rank> peer;  ///< empty for a receive from any rank
  std::uint32_t tag = 0;
  std::size_t bytes = 0;
  Seconds timeout{0};  ///< 0 means none
};

/// Where a receive stores facts about its message. The pointers may be null; see ReceiveOptions.
struct Envelope {
  Rank* source = nullptr;
  std::size_t* count = nullptr;
  std::size_t element_bytes = 1;

  void fill(Rank from, std::size_t bytes) const {
    if (source != nullptr) *source = from;
    if (count != nullptr) *count = bytes / element_bytes;
  }
};

struct MessageRequest : Awaitable {
  MessageRequest(Mailbox& owner, const MessageCall& arguments) : mailbox(owner), call(arguments) {}

  void wait() override;
  bool test() override;

  /// Called whenever the program learns the result.
  virtual void report() {}

  Mailbox& mailbox;
  std::shared_ptr<Mailbox> mailbox_owner;  ///< set if a handle may outlive the communicator
  const MessageCall call;
  std::optional<std::size_t> index;  ///< among the open requests of the mailbox
  Seconds deadline{0};               ///< 0 means none
  std::optional<Seconds> first_check;
  std::optional<Seconds> gone_since;  ///< when the other end was first found to be gone
  std::exception_ptr error;           ///< final as soon as `is_finished` is set
  std::atomic<bool> is_finished = false;
};

/// A send stays open after its timeout, until its message has left the process.
struct SendRequest final : MessageRequest {
  using MessageRequest::MessageRequest;

  void release(bool /*unwinding*/) override {}

  shm::Outgoing message;                 ///< for a rank of this node
  std::shared_ptr<std::byte[]> storage;  ///< of `message.rest`; null while that is in the caller's buffer
  std::optional<transport::RequestId> transfer;  ///< for any other rank, or for a detour
  std::size_t stalled_bytes = 0;                 ///< the size of `message.rest` at the last check
  std::optional<Seconds> stalled_since;
};

struct ReceiveRequest final : MessageRequest, PostedReceive {
  ReceiveRequest(Mailbox& owner, const MessageCall& arguments, std::span<std::byte> buffer,
                 const Envelope& facts)
      : MessageRequest(owner, arguments),
        PostedReceive{arguments.peer, arguments.tag, buffer,
                      facts.count != nullptr ? facts.element_bytes : 0},
        envelope(facts) {}

  void release(bool unwinding) override;
  void report() override;

  const Envelope envelope;
  std::atomic<bool> is_reported = false;
};

}  // namespace tutti::collectives
