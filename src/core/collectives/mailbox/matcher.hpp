#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <tuple>
#include <vector>

#include "base/non_copyable.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

struct PostedReceive;

/// A point-to-point message that has arrived, wholly or in part.
struct Message {
  Rank from = 0;
  std::uint32_t tag = 0;
  std::size_t bytes = 0;
  std::size_t arrived = 0;
  std::uint64_t number = 0;                   ///< in the order of arrival
  std::shared_ptr<std::byte[]> storage = {};  ///< null if the bytes are in the buffer of `receive`
  PostedReceive* receive = nullptr;
  bool was_returned = false;  ///< whether a receive has given it back

  bool is_complete() const { return arrived == bytes; }
};

/// What a receive asks for, and the message that it has got.
struct PostedReceive {
  std::optional<Rank> from;
  std::uint32_t tag = 0;
  std::span<std::byte> data = {};
  /// If not 0, a message may be shorter than `data`, as long as its size is a multiple of this.
  std::size_t element_bytes = 0;
  std::uint64_t number = 0;  ///< in the order of posting
  std::optional<Message> message = {};
  bool is_deferred = false;  ///< see Matcher::defer()

  bool accepts(std::size_t bytes) const {
    return bytes == data.size() || (bytes < data.size() && element_bytes != 0 && bytes % element_bytes == 0);
  }

  bool is_complete() const { return message && message->is_complete(); }
};

/// Finds the oldest entry with a tag and a rank in logarithmic time. It reuses its nodes, so a steady stream
/// of messages allocates nothing.
template <class Entry>
class MatchIndex {
 public:
  void insert(std::optional<Rank> rank, Entry& entry) {
    if (spare_.empty()) return static_cast<void>(entries_.emplace(key_of(rank, entry), &entry));
    spare_.back().key() = key_of(rank, entry);
    spare_.back().mapped() = &entry;
    entries_.insert(std::move(spare_.back()));
    spare_.pop_back();
  }

  void erase(std::optional<Rank> rank, const Entry& entry) {
    auto node = entries_.extract(key_of(rank, entry));
    if (node && spare_.size() < max_spare_nodes) spare_.push_back(std::move(node));
  }

  /// Null if there is none. An empty `rank` is a key of its own, and not a wildcard.
  Entry* oldest(std::optional<Rank> rank, std::uint32_t tag) const {
    const auto found = entries_.lower_bound({channel_of(rank, tag), 0});
    return found != entries_.end() && found->first.first == channel_of(rank, tag) ? found->second : nullptr;
  }

 private:
  using Key = std::pair<std::uint64_t, std::uint64_t>;
  static constexpr std::size_t max_spare_nodes = 256;

  static std::uint64_t channel_of(std::optional<Rank> rank, std::uint32_t tag) {
    return static_cast<std::uint64_t>(rank ? *rank + 1 : 0) << 32U | tag;
  }

  static Key key_of(std::optional<Rank> rank, const Entry& entry) {
    return {channel_of(rank, entry.tag), entry.number};
  }

  std::map<Key, Entry*> entries_;
  std::vector<typename std::map<Key, Entry*>::node_type> spare_;
};

/// Gives each message to the oldest receive that asks for it, and each receive the oldest such message.
///
/// A message is matched as soon as it begins to arrive, and its bytes then go straight to the buffer of the
/// receive. A message without a receive, or with one of another size, gets memory of its own.
///
/// A receive from any rank waits until a message is complete, so that a slow sender does not hold it up.
class Matcher : private base::NonCopyable {
 public:
  /// `receive` must stay in place until it was returned by take_complete(), or withdrawn.
  void post(PostedReceive& receive);
  /// Undoes post(). The message of the receive returns to its place in the order of arrival, with a copy of
  /// what has arrived. If there is no memory for that, the message is dropped, and std::bad_alloc is thrown.
  void withdraw(PostedReceive& receive);

  /// Records a whole message that went to the buffer of a receive that was never posted, so that withdraw()
  /// can take it back.
  void note_bypass(PostedReceive& receive, Rank from, std::size_t bytes) {
    receive.message = {from, receive.tag, bytes, bytes, next_number_++, nullptr, &receive};
  }

  /// Keeps the message of a receive in memory of its own, because another receive uses the same buffer. The
  /// caller copies it to the buffer when the program learns of it.
  static void defer(PostedReceive& receive);

  /// Adds a whole message. If an earlier one from that rank is incomplete, its sender has given it up.
  void add(transport::UserMessage message);
  /// Continues the message that has begun to arrive from that rank, unless it was abandoned.
  void add_part(const transport::UserMessage& part);
  /// Adds a message whose bytes will follow. Messages from one rank arrive one after another. If this throws
  /// std::bad_alloc, it can be called again. `is_at_hand` says that all its bytes follow at once.
  void begin(Rank from, std::uint32_t tag, std::size_t bytes, bool is_at_hand = false);
  /// Where the next bytes from a rank belong. Null if they are not wanted.
  std::byte* next_bytes(Rank from) const;
  void note_arrived(Rank from, std::size_t bytes);
  /// Drops the incomplete message from a rank, if there is one. Its receive waits for another message.
  void abandon(Rank from);

  /// Whether a receive waits for a message, or for the rest of one.
  bool is_waiting() const { return posted_ > complete_.size(); }

  bool has_complete() const { return !complete_.empty(); }

  /// Whether a message waits for a receive.
  bool has_messages() const { return !unmatched_.empty(); }

  /// Returns a receive whose message is complete, or null. If it accepts the message and is not deferred,
  /// that is in its buffer.
  PostedReceive* take_complete();

 private:
  Message* arriving(Rank from) const {
    return static_cast<std::size_t>(from) < arriving_.size() ? arriving_[static_cast<std::size_t>(from)]
                                                             : nullptr;
  }

  PostedReceive* oldest_receive(Rank from, std::uint32_t tag) const;
  PostedReceive* receive_for(Rank from, std::uint32_t tag, bool is_complete) const;
  void find_message(PostedReceive& receive);
  void place(Message message, PostedReceive* receive);
  void give(Message message, PostedReceive& receive);
  void track(Message& message);
  Message take_unmatched(Message& message);

  MatchIndex<PostedReceive> receives_;          ///< those without a message
  std::map<std::uint64_t, Message> unmatched_;  ///< by their numbers
  MatchIndex<Message> messages_;                ///< with its sender, and also without if it is complete
  std::vector<Message*> arriving_;              ///< by sender; null between messages
  std::vector<PostedReceive*> complete_;
  std::size_t posted_ = 0;  ///< receives that were neither taken nor withdrawn
  std::uint64_t next_number_ = 0;
};

}  // namespace tutti::collectives
