#include "collectives/mailbox/matcher.hpp"

#include <algorithm>
#include <array>
#include <list>
#include <optional>
#include <vector>

#include "base/random.hpp"
#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

constexpr std::size_t payload_bytes = 3;
using Payload = std::array<std::byte, payload_bytes>;

/// Does to a Matcher what the mailbox does, and follows it with MPI's rules on plain lists. Unlike in
/// MPI, a receive from any rank gets only complete messages.
class MatchedTraffic {
 public:
  void post(std::optional<Rank> from, std::uint32_t tag) {
    Wanted& wanted = receives_.emplace_back();
    wanted.posted = {from, tag, wanted.buffer};
    matcher_.post(wanted.posted);
    settle();
  }

  /// Lets the next byte from a rank arrive. It begins a new message unless one is incomplete.
  void deliver_byte(Rank from, std::uint32_t tag) {
    auto sent = incomplete_from(from);
    if (sent == messages_.end()) {
      sent = messages_.insert(sent, {from, tag, ++last_number_});
      matcher_.begin(from, tag, payload_bytes);
    }
    *matcher_.next_bytes(from) = byte_of(*sent, sent->arrived++);
    matcher_.note_arrived(from, 1);
    settle();
  }

  void abandon(Rank from) {
    matcher_.abandon(from);
    if (const auto sent = incomplete_from(from); sent != messages_.end()) {
      if (sent->receive != nullptr) sent->receive->message = nullptr;
      messages_.erase(sent);
    }
    settle();
  }

  /// Ends a receive. Its message is consumed if it is complete and `consumes` is true.
  void end_receive(std::size_t index, bool consumes) {
    if (receives_.empty()) return;
    const auto wanted = std::next(receives_.begin(), static_cast<std::ptrdiff_t>(index % receives_.size()));
    if (wanted->is_complete && consumes) {
      messages_.remove_if([&](const Sent& sent) { return &sent == wanted->message; });
      ++consumed;
    } else {
      matcher_.withdraw(wanted->posted);
      if (wanted->message != nullptr) {
        wanted->message->receive = nullptr;
        wanted->message->is_new = true;
      }
    }
    receives_.erase(wanted);
    settle();
  }

  std::size_t consumed = 0;

 private:
  struct Wanted;

  struct Sent {
    Rank from = 0;
    std::uint32_t tag = 0;
    unsigned number = 0;
    std::size_t arrived = 0;
    Wanted* receive = nullptr;
    bool is_new = true;
    bool is_awaited = false;  ///< by an older receive that cannot take it yet
  };

  struct Wanted {
    Payload buffer{};
    PostedReceive posted;
    Sent* message = nullptr;
    bool is_complete = false;
    bool is_new = true;
  };

  static std::byte byte_of(const Sent& sent, std::size_t index) {
    return static_cast<std::byte>(base::mix(sent.number * payload_bytes + index));
  }

  static bool fits(const Sent& sent, const Wanted& wanted) {
    return sent.tag == wanted.posted.tag && sent.from == wanted.posted.from.value_or(sent.from);
  }

  std::list<Sent>::iterator incomplete_from(Rank from) {
    return std::ranges::find_if(
        messages_, [&](const Sent& sent) { return sent.from == from && sent.arrived < payload_bytes; });
  }

  void settle() {
    while (const PostedReceive* const complete = matcher_.take_complete())
      std::ranges::find(receives_, complete, [](const Wanted& each) { return &each.posted; })->is_complete =
          true;
    for (Wanted& wanted : receives_) {
      for (Sent& sent : messages_) {
        if (!fits(sent, wanted) || wanted.message != nullptr || sent.receive != nullptr) continue;
        const bool may_begin = wanted.posted.from && !sent.is_awaited && (sent.is_new || wanted.is_new);
        if (sent.arrived < payload_bytes && !may_begin) continue;
        wanted.message = &sent;
        sent.receive = &wanted;
      }
      for (Sent& sent : messages_)
        sent.is_awaited = sent.is_awaited || (wanted.message == nullptr && fits(sent, wanted));
      wanted.is_new = false;
      REQUIRE(wanted.is_complete == (wanted.message != nullptr && wanted.message->arrived == payload_bytes));
      for (std::size_t i = 0; wanted.is_complete && i < payload_bytes; ++i)
        REQUIRE(wanted.buffer.at(i) == byte_of(*wanted.message, i));
    }
    for (Sent& sent : messages_) sent.is_new = sent.is_awaited = false;
    REQUIRE(matcher_.is_waiting() == !std::ranges::all_of(receives_, &Wanted::is_complete));
  }

  Matcher matcher_;
  std::list<Sent> messages_;
  std::list<Wanted> receives_;
  unsigned last_number_ = 0;
};

}  // namespace

TEST_CASE("receives get the oldest fitting message, whatever is withdrawn or abandoned meanwhile") {
  std::size_t consumed = 0;
  for (std::uint64_t seed = 0; seed < 50; ++seed) {
    CAPTURE(seed);
    base::Random random(seed);
    MatchedTraffic traffic;
    for (int event = 0; event < 300; ++event) {
      const auto from = static_cast<Rank>(random.below(3));
      const auto tag = static_cast<std::uint32_t>(random.below(2));
      const auto kind = random.below(20);
      if (kind < 5)
        traffic.post(random.below(3) == 0 ? std::nullopt : std::optional(from), tag);
      else if (kind < 14)
        traffic.deliver_byte(from, tag);
      else if (kind < 19)
        traffic.end_receive(random.below(100), random.below(3) > 0);
      else
        traffic.abandon(from);
    }
    consumed += traffic.consumed;
  }
  CHECK(consumed > 500);
}

TEST_CASE("a message goes straight to a posted receive, unless its size differs") {
  Matcher matcher;
  Payload buffer{};
  PostedReceive receive{1, 7, buffer};
  matcher.post(receive);
  const std::size_t bytes = GENERATE(payload_bytes - 1, payload_bytes, payload_bytes + 1);
  matcher.begin(1, 7, bytes);
  CHECK((matcher.next_bytes(1) == buffer.data()) == (bytes == payload_bytes));
  std::fill_n(matcher.next_bytes(1), bytes, std::byte{9});
  matcher.note_arrived(1, bytes);
  CHECK(matcher.take_complete() == &receive);
  CHECK(std::ranges::count(buffer, std::byte{9}) == (bytes == payload_bytes ? 3 : 0));
}
