#include "transport/emulated_link.hpp"

#include <algorithm>
#include <deque>
#include <exception>
#include <optional>
#include <utility>

#include "base/random.hpp"
#include "base/slots.hpp"
#include "transport/decorator.hpp"

namespace tutti::transport {
namespace {

/// The emulated link from a rank to all others, as a token bucket. All communicators of a rank share it. The
/// progress lock protects it.
class Link {
 public:
  Link(const base::EmulatedLink& shape, std::uint64_t rank) : shape_(shape), random_(shape.seed, rank) {}

  /// Sends a message at time `now`, and returns the time when it arrives.
  Seconds admit(std::size_t bytes, Seconds now) {
    const Seconds full(static_cast<double>(shape_.burst) / shape_.bytes_per_second);
    const Seconds taken(static_cast<double>(bytes_on_wire(bytes)) / shape_.bytes_per_second);
    free_ = std::max(free_, now - full) + taken;
    arrived_ = std::max(arrived_, std::max(now, free_) + shape_.delay + shape_.jitter * random_.unit());
    return arrived_;
  }

 private:
  base::EmulatedLink shape_;
  base::Random random_;
  Seconds free_{-1e9};     ///< when the link has sent all previous messages
  Seconds arrived_{-1e9};  ///< when the last message arrives; no later one may overtake it
};

class Shaped final : public Decorator {
 public:
  Shaped(std::unique_ptr<Transport> below, std::shared_ptr<Link> link,
         std::shared_ptr<const base::Clock> clock)
      : Decorator(std::move(below)), link_(std::move(link)), clock_(std::move(clock)) {}

  std::string_view name() const override { return "emulated"; }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    Message message{.peer = peer, .tag = tag, .data = data, .bytes = bytes};
    if (opening != nullptr) message.opening = *opening;
    return admit(std::move(message));
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    const RequestId below = below_->receive(peer, tag, opening, data, bytes);
    return messages_.add({.stage = Stage::below, .below = below});
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    return admit({.peer = peer, .of_program = copied_message(peer, tag, data), .bytes = data.size()});
  }

  std::optional<UserMessage> take_message(std::optional<Rank> awaited) override {
    return below_->take_message(awaited);
  }

  bool test(RequestId id) override {
    release_due();
    const Message& message = messages_[id];
    if (message.error) std::rethrow_exception(message.error);
    if (message.stage != Stage::below || !below_->test(message.below)) return false;
    messages_.remove(id);
    return true;
  }

  bool cancel(RequestId id) noexcept override {
    const Message& message = messages_[id];
    const bool free = message.stage != Stage::below || below_->cancel(message.below);
    if (message.stage == Stage::queued) std::erase(queue_, id);
    messages_.remove(id);
    return free;
  }

  std::unique_ptr<Transport> split(int color, int key, Seconds timeout) override {
    return std::make_unique<Shaped>(below_->split(color, key, timeout), link_, clock_);
  }

 private:
  /// A message is queued until it would have arrived. If the transport below then throws, it is lost.
  enum class Stage : std::uint8_t { queued, below, lost };

  struct Message {
    Stage stage = Stage::queued;
    RequestId below = 0;  ///< handle in the transport below
    Seconds due{0};       ///< when it arrives
    Rank peer = -1;
    Tag tag = {};
    std::optional<Signature> opening = {};
    std::optional<UserMessage> of_program = {};  ///< if set, `tag` and `data` are not used
    const void* data = nullptr;
    std::size_t bytes = 0;
    std::exception_ptr error = {};  ///< why it is lost
  };

  /// Sends a message, which is queued unless this rank sends it to itself.
  RequestId admit(Message message) {
    count_sent(message.peer, message.bytes);
    const bool is_queued = message.peer != rank();
    if (is_queued)
      message.due = link_->admit(message.bytes, clock_->now());
    else
      hand_down(message);
    const RequestId id = messages_.add(std::move(message));
    if (is_queued) queue_.push_back(id);
    return id;
  }

  /// Passes a message to the transport below.
  void hand_down(Message& message) {
    message.stage = Stage::lost;
    if (message.of_program) {
      const UserMessage& copy = *message.of_program;
      message.below = below_->send_message(copy.peer, copy.tag, {copy.data.get(), copy.bytes});
      below_->keep_rest(message.below);
      message.of_program.reset();
      message.stage = Stage::below;
      return;
    }
    const Signature* opening = message.opening ? &*message.opening : nullptr;
    message.below = below_->send(message.peer, message.tag, opening, message.data, message.bytes);
    message.stage = Stage::below;
  }

  /// Passes on all messages whose time has come.
  void release_due() {
    if (queue_.empty()) return;
    const Seconds now = clock_->now();
    while (!queue_.empty() && messages_[queue_.front()].due <= now) {
      Message& message = messages_[queue_.front()];
      queue_.pop_front();
      // The error belongs to this message, and not to the one whose test has released it.
      try {
        hand_down(message);
      } catch (const Error&) {
        message.error = std::current_exception();
      }
    }
  }

  std::shared_ptr<Link> link_;
  std::shared_ptr<const base::Clock> clock_;
  base::SlotMap<Message> messages_;
  std::deque<RequestId> queue_;  ///< queued messages, in the order of their arrival
};

}  // namespace

std::unique_ptr<Transport> make_emulated_link(std::unique_ptr<Transport> below,
                                              const base::EmulatedLink& shape,
                                              std::shared_ptr<const base::Clock> clock) {
  auto link = std::make_shared<Link>(shape, static_cast<std::uint64_t>(below->rank()));
  return std::make_unique<Shaped>(std::move(below), std::move(link), std::move(clock));
}

}  // namespace tutti::transport
