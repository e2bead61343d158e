#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "transport/mpi/mpi_collectives.hpp"
#include "tutti/error.hpp"
#include "tutti/types.hpp"

/// The interface through which two ranks exchange messages. Collectives use only this interface, so they run
/// over MPI, over an emulated slow link, and between the threads of a test.
namespace tutti::transport {

/// Identifies a message, as an MPI tag does. Messages from one rank to another with equal tags match in the
/// order in which they were posted. Messages with different tags are independent.
///
/// A transport may store `sequence` and `segment` modulo the windows below. Callers therefore have fewer than
/// that number of sequences and segments in flight.
struct Tag {
  std::uint32_t sequence = 0;  ///< number of the operation in its communicator
  std::uint32_t segment = 0;   ///< number of the segment in the operation
  std::uint8_t channel = 0;    ///< channel of the schedule; less than channel_limit
  /// The connection that carries the message; see Flows. It plays no part in matching, but messages that are
  /// otherwise equal must have the same. A receive looks at this connection first.
  std::uint8_t connection = 0;

  friend bool operator==(const Tag& a, const Tag& b) {
    return a.sequence == b.sequence && a.segment == b.segment && a.channel == b.channel;
  }
};

/// The number of TCP connections over which a rank spreads a large call. The same on every rank.
/// The struct is aligned to its size, because Clang would otherwise need libatomic for std::atomic<Flows>.
struct alignas(2) Flows {
  std::uint8_t count = 1;  ///< at most segment_window
  /// If true, `count` is the total for all peers of a call. That suits a short link, where several flows only
  /// get around a bandwidth limit for each flow. If false, each peer gets `count` connections, as a long link
  /// needs.
  bool is_total = false;

  /// The connections to one peer, which the parts of a call take in turn.
  struct Rotation {
    std::uint32_t connections = 1;
    std::uint64_t first = 0;

    std::uint8_t connection_of(std::uint64_t part) const {
      return static_cast<std::uint8_t>((first + part) % connections);
    }

    /// A large buffer is often sent as many calls with the same number of parts. This lets each call continue
    /// at the connection where the previous call has ended.
    void continue_after_earlier_calls(std::uint32_t sequence, std::uint64_t parts) {
      first = sequence * parts;
    }
  };

  /// Returns the rotation for a call that sends to `peers` ranks.
  Rotation rotation(std::uint32_t peers) const {
    return {is_total && peers > 1 ? (count + peers - 1) / peers : count};
  }
};

/// The flows of a whole node on a short link.
inline constexpr std::uint8_t short_link_flows = 8;

/// Numbers of sequences, segments and channels that tags can distinguish.
inline constexpr std::uint32_t sequence_window = 64;
inline constexpr std::uint32_t segment_window = 64;
inline constexpr std::uint32_t channel_limit = 4;

/// Whether the call with the number `sequence` may send messages while the call `oldest` is unfinished.
inline bool is_in_window(std::uint32_t oldest, std::uint32_t sequence) {
  return sequence - oldest < sequence_window;
}

/// Handle of a posted send or receive. It is valid until test() returns true or cancel() is called.
using RequestId = std::uint32_t;

/// Encodes the operation to which a message belongs: its collective, type, count and so on. The transport
/// only compares the signatures of sender and receiver, which must be equal.
struct Signature {
  std::array<std::uint64_t, 6> words{};
  friend bool operator==(const Signature&, const Signature&) = default;
};

/// The peer called another operation than this rank.
class WrongOperationError : public MismatchError {
 public:
  WrongOperationError(Rank whose, const Signature& theirs, const std::string& text)
      : MismatchError(text), peer(whose), found(theirs) {}

  Rank peer;
  Signature found;  ///< signature of the operation that the peer called
};

/// The first message of an operation has another size than its receive.
class WrongSizeError : public MismatchError {
 public:
  WrongSizeError(Rank sender, std::size_t sent, const std::string& text)
      : MismatchError(text), peer(sender), bytes(sent) {}

  Rank peer;
  std::size_t bytes;  ///< that the peer has sent
};

/// A control message. It travels independently of operations.
///
/// - `mismatch`, `peer_lost` and `timeout` broadcast the reason why an operation failed.
/// - `closed` is broadcast when a rank destroys its communicator. `sequence` is the rank's first unused
///   sequence number. If the communicator has failed, `text` is the error, and `cause` is its kind.
/// - `inquiry` and `answer` are the point-to-point request and reply of the FailureDetector.
/// - `heartbeat` tells a neighbor that some rank makes progress; see collectives::ProgressMonitor.
struct ControlMessage {
  enum class Kind : std::uint8_t {
    mismatch,
    peer_lost,
    timeout,
    inquiry,
    closed,
    answer,
    heartbeat
  } kind = Kind::mismatch;
  Rank from = -1;               ///< the sender; set by the transport
  std::uint32_t sequence = 0;   ///< number of the operation
  Signature signature = {};     ///< signature of the operation
  std::string text = {};        ///< the error message of a failure
  std::optional<Rank> to = {};  ///< the receiver; empty for all other ranks
  Kind cause = {};              ///< only for a `closed` message with a text

  bool is_failure() const { return kind <= Kind::timeout; }
};

/// A point-to-point message of the user's program; see tutti::send(). It owns its payload.
/// A long message may arrive as several parts, so that it can be copied from the cache while more arrives.
struct UserMessage {
  Rank peer = 0;  ///< the receiver of a message that is sent, and the sender of one that has arrived
  std::uint32_t tag = 0;
  std::size_t bytes = 0;
  std::shared_ptr<std::byte[]> data = {};
  std::size_t bytes_before = 0;  ///< in the earlier parts of its message
  std::size_t bytes_after = 0;   ///< in the later ones

  std::size_t whole_bytes() const { return bytes_before + bytes + bytes_after; }
};

/// Returns uninitialized memory for a payload.
inline std::shared_ptr<std::byte[]> allocate_payload(std::size_t bytes) {
  return std::make_unique_for_overwrite<std::byte[]>(bytes);
}

/// Copies `data` into a newly allocated message.
inline UserMessage copied_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) {
  UserMessage message{peer, tag, data.size(), allocate_payload(data.size())};
  std::copy_n(data.data(), data.size(), message.data.get());
  return message;
}

/// Sends and receives messages between this rank and the others of a communicator. Only split() blocks. Not
/// thread-safe: callers hold the progress lock.
class Transport : private base::NonCopyable {
 public:
  virtual ~Transport() = default;

  /// Kind of the transport, such as "mpi".
  virtual std::string_view name() const = 0;
  virtual Rank rank() const = 0;
  virtual Rank size() const = 0;

  /// Starts to send `bytes` bytes. `data` must not change until test() has returned true.
  ///
  /// `opening` is the signature of the operation. It is passed with the first message to a peer under a tag,
  /// and is null for all others. Only a message with a signature may have 0 bytes.
  virtual RequestId send(Rank peer, Tag tag, const Signature* opening, const void* data,
                         std::size_t bytes) = 0;
  /// Starts to receive exactly `bytes` bytes. `opening` is passed as in send(). If that first message belongs
  /// to another operation or has another size, nothing is written to `data`, and test() throws
  /// WrongOperationError or WrongSizeError.
  virtual RequestId receive(Rank peer, Tag tag, const Signature* opening, void* data, std::size_t bytes) = 0;

  /// Starts to send a point-to-point message. It needs no matching receive: it completes while the peer calls
  /// take_message(), if not earlier. The transport may use `data` until the send is complete or cancelled, or
  /// until keep_rest() is called.
  virtual RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) = 0;

  /// Copies what send_message() has not sent yet, so that the caller may reuse its buffer.
  virtual void keep_rest(RequestId /*id*/) noexcept {}

  /// Returns the next point-to-point message that has arrived, or the next part of one, from any source and
  /// with any tag, or nothing if there is none. Messages from the same sender are returned in the order in
  /// which they were sent. If a rank is `awaited`, the transport need not look for new messages of the
  /// others.
  virtual std::optional<UserMessage> take_message(std::optional<Rank> awaited) = 0;

  /// Tells a trace of a point-to-point message that travels through shared memory instead.
  virtual void note_message_beside(Rank /*peer*/, std::size_t /*bytes*/, bool /*is_send*/) {}

  /// Whether a point-to-point message from this rank has begun to arrive. Only transports in which control
  /// messages can overtake it need to tell.
  virtual bool is_message_arriving(Rank /*from*/) const { return false; }

  /// The payload that has arrived without completing a receive: parts of messages, and messages whose receive
  /// is not posted yet. 0 if the transport cannot tell.
  virtual std::uint64_t arriving_bytes() const { return 0; }

  /// Returns whether the message was sent or received completely. If so, the handle becomes invalid. Throws
  /// PeerLostError or MismatchError.
  virtual bool test(RequestId id) = 0;
  /// Cancels a message after a failure. Returns false if MPI may still access its buffer; see keep_alive().
  virtual bool cancel(RequestId id) noexcept = 0;

  /// The size at which long data should be divided into messages. MPI libraries send up to 64 KiB at once,
  /// and ask the receiver before they send more.
  virtual std::uint64_t best_message_bytes() const { return 60 << 10; }

  virtual Flows flows() const { return {}; }

  /// Payload that this rank has sent through this object.
  virtual Traffic traffic() const { return traffic_; }

  /// Bytes sent to one peer.
  virtual std::uint64_t bytes_sent_to(Rank peer) const {
    const auto index = static_cast<std::size_t>(peer);
    return index < bytes_by_peer_.size() ? bytes_by_peer_[index] : 0;
  }

  /// Keeps memory allocated as long as MPI may access it: until this object is destroyed, or until
  /// MPI_Finalize.
  void keep_alive(std::shared_ptr<const void> memory) { kept_alive_.push_back(std::move(memory)); }

  /// Sends a control message. Does not wait, and ignores errors. The kind `closed` may reach only the ranks
  /// that exchange messages with this one.
  virtual void send_control(const ControlMessage& message) noexcept = 0;
  /// Returns the next control message from another rank, if one has arrived.
  virtual std::optional<ControlMessage> receive_control() = 0;

  /// Creates a transport for the ranks with the same color, as MPI_Comm_split. Collective and blocking. The
  /// new ranks are numbered by key, then by old rank. Each wait ends with TimeoutError after `timeout`,
  /// unless that is 0 or the wait is inside MPI.
  virtual std::unique_ptr<Transport> split(int color, int key, Seconds timeout = {}) = 0;

  /// The collectives of the MPI library over the same ranks. Null if the transport has none. They are valid
  /// as long as this object.
  virtual MpiCollectives* mpi_collectives() { return nullptr; }

  /// Returns the ranks that are known to be lost, causes first: their processes have ended without closing
  /// their sessions, or the network to them has failed.
  virtual std::vector<Rank> lost_ranks() { return {}; }

  /// Says in a sentence how one of them was lost.
  virtual std::string describe_loss(Rank peer) const {
    return "the process of " + describe(peer) + " has ended";
  }

  /// Whether a rank has left its group in order. A caller that waits for that must ask repeatedly. Only
  /// transports that connect on first use need to tell, since a `closed` cannot come without a connection.
  virtual bool has_left(Rank /*peer*/) { return false; }

  /// Returns the first lost rank, if there is one.
  std::optional<Rank> lost_rank() {
    const std::vector<Rank> all = lost_ranks();
    return all.empty() ? std::nullopt : std::optional(all.front());
  }

  /// Describes a rank for error messages: "rank 3 (node7, pid 4711)".
  virtual std::string describe(Rank peer) const = 0;

  /// Sets the numbers that describe() shows instead of those of this transport. Used for communicators that
  /// the program does not know.
  virtual void show_ranks_as(std::vector<Rank> numbers) { shown_ranks_ = std::move(numbers); }

  /// The number of a rank that describe() shows.
  Rank shown_rank(Rank peer) const {
    return shown_ranks_.empty() ? peer : shown_ranks_[static_cast<std::size_t>(peer)];
  }

 protected:
  /// Counts a message for traffic().
  void count_sent(Rank peer, std::size_t bytes) {
    if (bytes_by_peer_.empty()) bytes_by_peer_.resize(static_cast<std::size_t>(size()));
    bytes_by_peer_[static_cast<std::size_t>(peer)] += bytes;
    ++traffic_.messages;
    traffic_.bytes += bytes;
  }

  /// Returns the memory given to keep_alive(), whose owner is now the caller.
  std::vector<std::shared_ptr<const void>> take_kept_alive() { return std::move(kept_alive_); }

 private:
  Traffic traffic_;
  std::vector<std::uint64_t> bytes_by_peer_;  ///< empty before the first message
  std::vector<Rank> shown_ranks_;             ///< see show_ranks_as(); empty if ranks have their own numbers
  std::vector<std::shared_ptr<const void>> kept_alive_;
};

}  // namespace tutti::transport
