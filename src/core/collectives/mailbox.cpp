#include "collectives/mailbox.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"

namespace tutti::collectives {
namespace {

/// Notices that the other end of a message is gone.
class PeerCheck {
 public:
  /// Without `peer`, all other ranks must be gone.
  PeerCheck(FailureDetector& detector, std::optional<Rank> peer) : detector_(detector), peer_(peer) {}

  /// Throws PeerLostError a moment after the peer has gone, since its last messages may still be on their
  /// way.
  void operator()(const std::string& title, Seconds idle) {
    if (detector_.is_aborted()) base::fail<PeerLostError>("{}: the communicator was aborted", title);
    const std::string reason = detector_.silence_of(peer_);
    if (reason.empty()) {
      gone_since_.reset();
    } else if (!gone_since_) {
      gone_since_ = idle;
    } else if (idle - *gone_since_ > Seconds(0.2)) {
      base::fail<PeerLostError>("{}: {}", title, reason);
    }
  }

 private:
  FailureDetector& detector_;
  std::optional<Rank> peer_;
  std::optional<Seconds> gone_since_;  ///< the idle time at which the peer was first found to be gone
};

}  // namespace

/// Passes one message to the transport. The caller's buffer is read only by the first advance(), which
/// ProgressEngine::add() calls before send() returns.
class Mailbox::Delivery final : public Operation {
 public:
  Delivery(Mailbox& mailbox, std::string title, std::span<const std::byte> data, Rank to, std::uint32_t tag)
      : mailbox_(mailbox),
        title_(std::move(title)),
        check_(mailbox.detector_, to),
        data_(data),
        to_(to),
        tag_(tag) {}

  ~Delivery() override { cancel({}); }

  Status advance() override {
    transport::Transport& transport = mailbox_.detector_.transport();
    if (to_ == transport.rank()) {
      mailbox_.add(transport::copied_message(to_, tag_, data_));
      return Status::complete;
    }
    if (!request_) request_ = transport.send_copy(to_, tag_, data_);
    if (!transport.test(*request_)) {
      mailbox_.collect();  // two ranks that send to each other must not wait for each other
      return Status::waiting;
    }
    request_.reset();
    return Status::complete;
  }

  std::string describe() const override { return title_; }

  void check_peers(Seconds idle) override { check_(title_, idle); }

  void cancel(const std::string& /*reason*/) noexcept override {
    if (request_) mailbox_.detector_.transport().cancel(*request_);
    request_.reset();
  }

 private:
  Mailbox& mailbox_;
  std::string title_;
  PeerCheck check_;
  std::span<const std::byte> data_;
  Rank to_;
  std::uint32_t tag_;
  std::optional<transport::RequestId> request_;
};

/// The operation behind the handle of a send. Ending it early does not affect the delivery.
class Mailbox::DeliveryWatch final : public Operation {
 public:
  DeliveryWatch(std::string title, std::shared_ptr<AsyncOperation> delivery)
      : title_(std::move(title)), delivery_(std::move(delivery)) {}

  Status advance() override {
    if (!delivery_->finished()) return Status::waiting;
    if (delivery_->failed()) std::rethrow_exception(delivery_->error());
    return Status::complete;
  }

  std::string describe() const override { return title_ + ", which stays queued and must not be sent again"; }

  bool speaks_for_waiting_ranks() const override { return false; }

  // There is nothing to undo, but with an empty function, releasing the handle would wait.
  std::function<void()> withdrawal() override {
    return [] {};
  }

 private:
  std::string title_;
  std::shared_ptr<AsyncOperation> delivery_;
};

class Mailbox::Receive final : public Operation {
 public:
  Receive(Mailbox& mailbox, std::string title, std::span<std::byte> data, Request request, Envelope envelope)
      : mailbox_(mailbox),
        title_(std::move(title)),
        check_(mailbox.detector_, request.from),
        data_(data),
        envelope_(envelope),
        request_(std::make_shared<Request>(std::move(request))) {}

  ~Receive() override {
    if (!has_message_) mailbox_.withdraw(*request_);
  }

  Status advance() override {
    if (!std::exchange(is_posted_, true)) {
      mailbox_.waiting_.push_back(request_.get());
      mailbox_.must_match_ = true;
    }
    mailbox_.collect();
    if (request_->matched.empty()) return Status::waiting;
    has_message_ = true;
    const transport::UserMessage& message = request_->matched.mapped();
    if (envelope_.source != nullptr) *envelope_.source = message.peer;
    if (envelope_.count != nullptr) *envelope_.count = message.bytes / envelope_.element_bytes;
    const bool may_be_shorter = envelope_.count != nullptr && message.bytes % envelope_.element_bytes == 0;
    if (may_be_shorter ? message.bytes > data_.size() : message.bytes != data_.size())
      base::fail<MismatchError>("{}: {} sent {} bytes; send and receive a message with the same size", title_,
                                mailbox_.detector_.transport().describe(message.peer), message.bytes);
    std::copy_n(message.data.get(), message.bytes, data_.data());
    return Status::complete;
  }

  std::string describe() const override { return title_; }

  void check_peers(Seconds idle) override { check_(title_, idle); }

  // The handle may outlive the communicator, so the lambda holds a shared_ptr to the mailbox.
  std::function<void()> withdrawal() override {
    return [mailbox = mailbox_.shared_from_this(), request = request_] { mailbox->withdraw(*request); };
  }

 private:
  Mailbox& mailbox_;
  std::string title_;
  PeerCheck check_;
  std::span<std::byte> data_;
  Envelope envelope_;
  std::shared_ptr<Request> request_;
  bool is_posted_ = false;
  bool has_message_ = false;
};

std::shared_ptr<AsyncOperation> Mailbox::send(const std::string& title, std::span<const std::byte> data,
                                              Rank to, std::uint32_t tag, Seconds timeout) {
  auto delivery =
      track({progress_.add(std::make_unique<Delivery>(*this, title, data, to, tag), Seconds(0)), title});
  if (delivery->finished()) return delivery;
  return track({progress_.add(std::make_unique<DeliveryWatch>(title, std::move(delivery)), timeout)});
}

std::shared_ptr<AsyncOperation> Mailbox::receive(std::string title, std::span<std::byte> data,
                                                 std::optional<Rank> from, std::uint32_t tag,
                                                 Envelope envelope, Seconds timeout) {
  auto operation = std::make_unique<Receive>(*this, std::move(title), data, Request{from, tag}, envelope);
  return track({progress_.add(std::move(operation), timeout, {unseen_})});
}

/// Remembers an operation for the end of the communicator, and returns it.
std::shared_ptr<AsyncOperation> Mailbox::track(Started started) {
  if (started.operation->finished()) return started.operation;
  const base::Lock lock(started_mutex_);
  std::erase_if(started_, [](const Started& each) { return each.operation->finished(); });
  return started_.emplace_back(std::move(started)).operation;
}

std::vector<Mailbox::Started> Mailbox::unfinished() {
  const base::Lock lock(started_mutex_);
  std::erase_if(started_, [](const Started& each) { return each.operation->finished(); });
  return started_;
}

std::vector<std::string> Mailbox::finish_deliveries(Seconds timeout) {
  std::vector<std::string> given_up;
  for (const auto& [operation, title] : unfinished()) {
    // Once one send has timed out, the remaining ones have waited just as long.
    const Seconds left = given_up.empty() ? timeout : Seconds(1e-3);
    if (title && !ProgressEngine::cancel_after(*operation, left)) given_up.push_back(*title);
  }
  return given_up;
}

void Mailbox::wait_for_all(Seconds timeout) {
  for (const Started& each : unfinished()) ProgressEngine::cancel_after(*each.operation, timeout);
  const base::Lock lock(started_mutex_);
  started_.clear();  // receives share the ownership of this object, which would otherwise never be freed
}

void Mailbox::add(transport::UserMessage message) {
  unmatched_.emplace(arrivals_++, std::move(message));
  must_match_ = true;
}

/// Takes the messages that have arrived, and gives them to the receives that wait.
void Mailbox::collect() {
  transport::Transport& transport = detector_.transport();
  try {
    while (auto message = transport.take_message()) add(std::move(*message));
  } catch (const std::bad_alloc&) {
    base::fail<SystemError>("{} has no memory for a message that is arriving; free some, and receive again",
                            transport.describe(transport.rank()));
  }
  if (!std::exchange(must_match_, false) || unmatched_.empty()) return;
  for (Request* request : waiting_) match(*request);
  waiting_.remove_if([](const Request* request) { return !request->matched.empty(); });
}

void Mailbox::match(Request& request) {
  const auto found = std::ranges::find_if(unmatched_, [&](const auto& entry) {
    const transport::UserMessage& message = entry.second;
    return message.tag == request.tag && message.peer == request.from.value_or(message.peer);
  });
  if (found != unmatched_.end()) request.matched = unmatched_.extract(found);
}

/// Undoes a receive, whether it has a message or not.
void Mailbox::withdraw(Request& request) {
  waiting_.remove(&request);
  if (request.matched.empty()) return;
  unmatched_.insert(std::move(request.matched));
  must_match_ = true;
}

}  // namespace tutti::collectives
