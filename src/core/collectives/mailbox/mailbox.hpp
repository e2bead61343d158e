#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <exception>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "collectives/failure_detector.hpp"
#include "collectives/mailbox/buffer_claims.hpp"
#include "collectives/mailbox/matcher.hpp"
#include "collectives/mailbox/requests.hpp"
#include "collectives/progress_engine.hpp"
#include "collectives/shm/group.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// Describes a call for errors, such as "send of 8 bytes with tag 0 to rank 1 (node7, pid 4711)".
std::string describe(const MessageCall& call, const transport::Transport& transport);

/// The point-to-point messages in one communicator; see Communicator::send(). Thread-safe.
///
/// Messages within a node pass through the receiver's shm::Inbox, and all others through the transport.
/// Neither of them matches messages or knows the buffer of a receive, because a caller can give up at any
/// moment, by a timeout or by releasing the handle:
///
/// - A send that returns to its caller unfinished keeps a copy of the rest, which is still delivered.
/// - A message counts as consumed only when the program has learned of it, from wait() or test(). If the
///   receive ends before, Matcher takes the message back.
///
/// A message stays in the inbox until a receive wants it or a later one, so that each side copies it only
/// once. If a sender runs out of room, any long wait of the receiver's progress engine empties the inbox.
///
/// The receiver may wait elsewhere, such as in MPI, and without a background thread so may the sender. A send
/// that would be stuck then takes a *detour*: its rest goes to the transport. All later messages to that rank
/// follow it until the receiver has caught up. What a sender has put into the inbox is thus older than its
/// open detours.
///
/// A pass of the progress engine advances the mailbox as a whole, so its cost does not depend on the number
/// of open requests.
class Mailbox final : public Service, public std::enable_shared_from_this<Mailbox> {
 public:
  /// `detector` must be valid until close() has returned.
  Mailbox(FailureDetector& detector, std::shared_ptr<ProgressEngine> progress, base::Log log);

  /// From now on, messages between the members of `node` use its shared memory. `ranks` are their numbers in
  /// this communicator. All of them must call this before their first message.
  void use_shared_memory(std::shared_ptr<shm::Group> node, std::vector<Rank> ranks);

  void send(const MessageCall& call, std::span<const std::byte> data);
  /// Returns null if the message has left at once.
  std::shared_ptr<Awaitable> start_send(const MessageCall& call, std::span<const std::byte> data);
  void receive(const MessageCall& call, std::span<std::byte> data, const Envelope& envelope);
  std::shared_ptr<Awaitable> start_receive(const MessageCall& call, std::span<std::byte> data,
                                           const Envelope& envelope);

  /// What has been sent through shared memory, which the transport does not count. Needs the progress lock.
  Traffic shared_traffic() const { return traffic_; }

  std::uint64_t shared_bytes_sent_to(Rank peer) const;

  /// Waits until all messages were sent, or their receivers are gone. If none leaves for `timeout`, unless
  /// that is 0, it gives up the remaining ones and returns their descriptions.
  std::vector<std::string> finish_deliveries(Seconds timeout);
  /// The same for all sends and receives. Afterwards, only their handles may be used.
  void close(Seconds timeout);

  Status advance() override;
  void make_room() override;

 private:
  friend struct MessageRequest;
  friend struct ReceiveRequest;
  using SendQueue = std::deque<std::shared_ptr<SendRequest>>;

  /// Another rank of this node.
  struct Neighbor {
    shm::Inbox* inbox = nullptr;
    Rank member = 0;  ///< its rank in the node
    std::uint64_t bytes_sent = 0;
  };

  transport::Transport& transport() { return detector_.transport(); }

  /// Null unless the rank is a neighbor.
  shm::Inbox* inbox_of(Rank rank) const {
    return neighbors_.empty() ? nullptr : neighbors_[static_cast<std::size_t>(rank)].inbox;
  }

  bool uses_only_inbox(const MessageCall& call) const {
    return call.peer ? inbox_of(*call.peer) != nullptr : !uses_transport_;
  }

  Neighbor& neighbor(Rank rank) { return neighbors_[static_cast<std::size_t>(rank)]; }

  // Only the next three functions are called without the progress lock.
  void wait_for(MessageRequest& request);
  void wait_in_call(MessageRequest& request);
  void release(ReceiveRequest& request);

  // sends.cpp
  std::shared_ptr<SendRequest> begin_send(const MessageCall& call, std::span<const std::byte> data);
  void send_while_receiver_follows(SendRequest& request);
  void leave_behind(SendRequest& request);
  bool put(Rank to, shm::Outgoing& message);
  transport::RequestId transfer(Rank to, shm::Outgoing& message);
  void divert(Rank to);
  void divert_stalled_queues(Seconds now);
  bool keep_rest(SendRequest& request);
  bool advance_queues();
  bool advance_transfers();

  // receives.cpp
  BufferClaims& claims();
  bool take_directly(ReceiveRequest& request);
  void post(ReceiveRequest& request);
  bool collect(bool empties_inbox);
  bool read_inbox(bool empties_inbox, std::uint32_t most_parts);
  std::optional<Rank> only_awaited_rank();
  bool read_transport();
  bool finish_receives();

  // requests.cpp opens and ends the requests, and finds those that can no longer complete.
  void open(MessageRequest& request);
  void remove(MessageRequest& request);
  void finish(MessageRequest& request, std::exception_ptr error);
  void give_up(MessageRequest& request, std::exception_ptr error);
  void withdraw(ReceiveRequest& request);
  void fail_waiting_receives(const std::exception_ptr& error);
  void check_if_due();
  void check_deadlines(Seconds now);
  void check_peers(Seconds now);
  void check_peer(MessageRequest& request, Seconds now, std::map<std::optional<Rank>, std::string>& silences);
  std::vector<std::string> wait_or_cancel(bool only_sends, Seconds timeout);

  FailureDetector& detector_;
  const std::shared_ptr<ProgressEngine> progress_;
  const std::shared_ptr<UnseenFailure> unseen_;  ///< for receives of another size than their message
  // These four members are constant after use_shared_memory().
  std::shared_ptr<shm::Group> node_;
  std::vector<Rank> node_ranks_;
  shm::Inbox* inbox_ = nullptr;
  bool uses_transport_ = true;
  std::atomic<bool> is_quiet_ = false;  ///< whether nothing else was waiting at the last blocking receive
  // The progress lock guards all other members.
  std::vector<Neighbor> neighbors_;  ///< by rank; empty without shared memory
  Traffic traffic_;
  Matcher matcher_;
  std::optional<transport::UserMessage> taken_;  ///< from the transport, while older messages precede it
  std::map<Rank, SendQueue> queues_;             ///< the sends that wait for room in an inbox
  std::list<std::shared_ptr<SendRequest>> transfers_;  ///< the sends in the transport
  std::vector<MessageRequest*> open_;
  std::size_t open_sends_ = 0;
  Seconds next_deadline_{0};  ///< no open request has an earlier one; 0 if none has any
  Seconds next_check_{0};
  Seconds next_warning_{0};
  std::uint32_t passes_ = 0;
  std::uint32_t looks_ = 0;  ///< calls of only_awaited_rank()
  bool is_closed_ = false;
};

}  // namespace tutti::collectives
