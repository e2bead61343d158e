#include "support/loopback.hpp"

#include <algorithm>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <list>
#include <map>
#include <mutex>
#include <numeric>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/slots.hpp"

namespace tutti {
namespace {

using namespace transport;

struct Message {
  Rank from = 0;
  Rank to = 0;
  bool is_send = false;
  Tag tag;
  const void* source = nullptr;
  void* target = nullptr;
  std::size_t bytes = 0;
  std::vector<std::byte> eager;
  bool done = false;
  std::optional<Signature> opening;
  std::string mismatch;
  std::size_t sent_bytes = 0;             ///< of a message that does not fit this receive
  std::optional<Signature> foreign;       ///< signature of the other rank, if it called another operation
  std::shared_ptr<Message> partner = {};  ///< rendezvous: matched, but not yet tested by the receiver
};

using Shared = std::shared_ptr<Message>;

bool match(const Message& send, const Message& receive) {
  return send.from == receive.from && send.to == receive.to && send.tag == receive.tag;
}

}  // namespace

class LoopbackHub {
 public:
  /// `names` contains the numbers of the ranks in the first hub. Errors use them to name a lost rank.
  LoopbackHub(std::vector<Rank> names, Protocol protocol)
      : ranks_(static_cast<Rank>(names.size())),
        protocol_(protocol),
        names_(std::move(names)),
        gone_(names_.size()),
        notices_(names_.size()),
        inboxes_(names_.size()) {}

  Rank ranks() const { return ranks_; }

  Rank name_of(Rank rank) const { return names_[static_cast<std::size_t>(rank)]; }

  void post(const Shared& message) {
    const std::scoped_lock lock(mutex_);
    const bool is_send = message->is_send;
    auto& others = is_send ? receives_ : sends_;
    const auto found = std::find_if(others.begin(), others.end(), [&](const Shared& other) {
      return is_send ? match(*message, *other) : match(*other, *message);
    });
    if (found != others.end()) {
      const Shared other = *found;
      others.erase(found);
      if (protocol_ == Protocol::rendezvous) {
        message->partner = other;
        other->partner = message;
      } else {
        is_send ? deliver(*message, *other) : deliver(*other, *message);
      }
      return;
    }
    check_alive(is_send ? message->to : message->from);
    if (is_send && protocol_ == Protocol::eager) {
      const auto* bytes = static_cast<const std::byte*>(message->source);
      message->eager.assign(bytes, bytes + message->bytes);
      message->source = message->eager.data();
      message->done = true;
    }
    (is_send ? sends_ : receives_).push_back(message);
  }

  /// Returns whether the message is complete. Throws if the other rank is lost or calls another operation.
  bool done(Message& message) {
    const std::scoped_lock lock(mutex_);
    const Rank other = message.is_send ? message.to : message.from;
    // In the rendezvous protocol, the receiver must test the message before its data are transferred.
    if (!message.is_send && message.partner) {
      const Shared send = std::exchange(message.partner, nullptr);
      send->partner = nullptr;
      deliver(*send, message);
    }
    if (!message.done) check_alive(other);
    if (message.foreign) throw WrongOperationError(other, *message.foreign, message.mismatch);
    if (!message.mismatch.empty()) throw WrongSizeError(other, message.sent_bytes, message.mismatch);
    return message.done;
  }

  void tell_all(const ControlMessage& notice) {
    const std::scoped_lock lock(mutex_);
    for (std::size_t i = 0; i < notices_.size(); ++i) {
      const auto rank = static_cast<Rank>(i);
      if (rank != notice.from && rank == notice.to.value_or(rank)) notices_[i].push_back(notice);
    }
  }

  std::optional<ControlMessage> heard(Rank rank) {
    const std::scoped_lock lock(mutex_);
    auto& waiting = notices_[static_cast<std::size_t>(rank)];
    if (waiting.empty()) return std::nullopt;
    std::optional<ControlMessage> first(std::move(waiting.front()));
    waiting.pop_front();
    return first;
  }

  void put_message(Rank from, UserMessage message) {
    const std::scoped_lock lock(mutex_);
    check_alive(message.peer);
    const Rank to = std::exchange(message.peer, from);
    inboxes_[static_cast<std::size_t>(to)].push_back(std::move(message));
  }

  std::optional<UserMessage> take_message(Rank rank) {
    const std::scoped_lock lock(mutex_);
    auto& inbox = inboxes_[static_cast<std::size_t>(rank)];
    if (inbox.empty()) return std::nullopt;
    UserMessage first = std::move(inbox.front());
    inbox.pop_front();
    return first;
  }

  void withdraw(const Shared& message) {
    const std::scoped_lock lock(mutex_);
    sends_.remove(message);
    receives_.remove(message);
    if (const Shared other = std::exchange(message->partner, nullptr)) {
      other->partner = nullptr;
      (other->is_send ? sends_ : receives_).push_front(other);
    }
  }

  void abort(Rank name, const std::string& reason) {
    const std::scoped_lock lock(mutex_);
    for (std::size_t i = 0; i < names_.size(); ++i) {
      if (names_[i] == name) gone_[i] = reason;
    }
    for (const auto& child : children_) {
      if (const auto alive = child.lock()) alive->abort(name, reason);
    }
    changed_.notify_all();
  }

  /// Does one rank's part of a split, and blocks until all ranks have called it. Returns the new hub and this
  /// rank's number in it.
  std::pair<std::shared_ptr<LoopbackHub>, Rank> split(Rank rank, std::uint32_t round, int color, int key) {
    std::unique_lock lock(mutex_);
    Split& split = splits_[round];
    split.callers.emplace_back(color, key, rank);
    if (std::cmp_equal(split.callers.size(), ranks_)) {
      std::sort(split.callers.begin(), split.callers.end());
      std::map<int, std::vector<Rank>> groups;
      for (const auto& [caller_color, caller_key, caller] : split.callers) {
        groups[caller_color].push_back(names_[static_cast<std::size_t>(caller)]);
      }
      for (auto& [group, names] : groups) {
        split.hubs[group] = std::make_shared<LoopbackHub>(std::move(names), protocol_);
        children_.push_back(split.hubs[group]);
      }
      split.complete = true;
      changed_.notify_all();
    }
    const auto somebody_gone = [this] {
      return std::ranges::find_if(gone_, [](const auto& reason) { return !reason.empty(); });
    };
    changed_.wait(lock, [&] { return split.complete || somebody_gone() != gone_.end(); });
    if (!split.complete) throw PeerLostError(*somebody_gone());
    Rank position = 0;
    for (const auto& [caller_color, caller_key, caller] : split.callers) {
      if (caller_color != color) continue;
      if (caller == rank) break;
      ++position;
    }
    auto hub = split.hubs[color];
    if (++split.left == ranks_) splits_.erase(round);
    return {std::move(hub), position};
  }

 private:
  struct Split {
    std::vector<std::tuple<int, int, Rank>> callers;
    std::map<int, std::shared_ptr<LoopbackHub>> hubs;
    Rank left = 0;
    bool complete = false;
  };

  void check_alive(Rank peer) const {
    if (const auto& reason = gone_[static_cast<std::size_t>(peer)]; !reason.empty())
      throw PeerLostError(reason);
  }

  static void deliver(Message& send, Message& receive) {
    if (send.opening != receive.opening && send.opening && receive.opening) {
      send.foreign = receive.opening;
      receive.foreign = send.opening;
      send.mismatch = receive.mismatch =
          fmt::format("ranks {} and {} called different operations", send.from, send.to);
    } else if (send.bytes != receive.bytes) {
      receive.sent_bytes = send.bytes;
      receive.mismatch = fmt::format(
          "rank {} sent {} bytes where rank {} expected {}: the ranks called different operations", send.from,
          send.bytes, send.to, receive.bytes);
    } else if (send.bytes > 0) {
      std::memcpy(receive.target, send.source, send.bytes);
    }
    send.done = receive.done = true;
  }

  const Rank ranks_;
  const Protocol protocol_;
  const std::vector<Rank> names_;
  std::vector<std::string> gone_;  ///< the reason for each lost rank; empty: not lost
  std::vector<std::deque<ControlMessage>> notices_;
  std::vector<std::deque<UserMessage>> inboxes_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::list<Shared> sends_;
  std::list<Shared> receives_;
  std::map<std::uint32_t, Split> splits_;
  std::vector<std::weak_ptr<LoopbackHub>> children_;
};

namespace {

class Endpoint final : public Transport {
 public:
  Endpoint(std::shared_ptr<LoopbackHub> hub, Rank rank, SendObserver on_send)
      : hub_(std::move(hub)), rank_(rank), on_send_(std::move(on_send)) {}

  std::string_view name() const override { return "loopback"; }

  Rank rank() const override { return rank_; }

  Rank size() const override { return hub_->ranks(); }

  RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data, std::size_t bytes) override {
    note_sent(peer, bytes);
    Message message{.from = rank_, .to = peer, .is_send = true, .tag = tag, .source = data, .bytes = bytes};
    if (opening != nullptr) message.opening = *opening;
    return post(std::move(message));
  }

  RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) override {
    Message message{.from = peer, .to = rank_, .tag = tag, .target = data, .bytes = bytes};
    if (opening != nullptr) message.opening = *opening;
    return post(std::move(message));
  }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    note_sent(peer, data.size());
    hub_->put_message(rank_, copied_message(peer, tag, data));
    return slots_.add(std::make_shared<Message>(Message{.is_send = true, .done = true}));
  }

  std::optional<UserMessage> take_message(std::optional<Rank> /*awaited*/) override {
    return hub_->take_message(rank_);
  }

  bool test(RequestId id) override {
    const bool done = hub_->done(*slots_[id]);
    if (done) slots_.remove(id);
    return done;
  }

  bool cancel(RequestId id) noexcept override {
    hub_->withdraw(slots_[id]);
    slots_.remove(id);
    return true;
  }

  void send_control(const ControlMessage& notice) noexcept override {
    ControlMessage mine = notice;
    mine.from = rank_;
    hub_->tell_all(mine);
  }

  std::optional<ControlMessage> receive_control() override { return hub_->heard(rank_); }

  std::unique_ptr<Transport> split(int color, int key, Seconds /*timeout*/) override {
    auto [hub, position] = hub_->split(rank_, splits_++, color, key);
    return std::make_unique<Endpoint>(std::move(hub), position, on_send_);
  }

  std::string describe(Rank peer) const override {
    return fmt::format("rank {} (in this process)", shown_rank(peer));
  }

 private:
  void note_sent(Rank peer, std::size_t bytes) {
    count_sent(peer, bytes);
    if (on_send_) on_send_(hub_->name_of(rank_), hub_->name_of(peer), bytes);
  }

  RequestId post(Message&& message) {
    auto shared = std::make_shared<Message>(std::move(message));
    hub_->post(shared);
    return slots_.add(std::move(shared));
  }

  std::shared_ptr<LoopbackHub> hub_;
  Rank rank_;
  SendObserver on_send_;
  base::SlotMap<Shared> slots_;
  std::uint32_t splits_ = 0;
};

}  // namespace

Loopback make_loopback(Rank ranks, Protocol protocol, const SendObserver& on_send) {
  base::require(ranks >= 1, "a group needs at least one rank, not {}", ranks);
  std::vector<Rank> names(static_cast<std::size_t>(ranks));
  std::iota(names.begin(), names.end(), 0);
  Loopback group{std::make_shared<LoopbackHub>(std::move(names), protocol), {}};
  for (Rank rank = 0; rank < ranks; ++rank)
    group.endpoints.push_back(std::make_unique<Endpoint>(group.hub, rank, on_send));
  return group;
}

void abort_loopback(LoopbackHub& hub, Rank rank, const std::string& reason) {
  hub.abort(rank, reason);
}

}  // namespace tutti
