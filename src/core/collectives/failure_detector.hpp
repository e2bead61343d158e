#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/signature.hpp"
#include "transport/transport.hpp"
#include "tutti/error.hpp"

namespace tutti::collectives {

/// Where the ranks of a node post their failures in shared memory. A rank inside a shared-memory collective
/// does not poll the transport, so control messages would not reach it.
class FailureBoard : private base::NonCopyable {
 public:
  virtual ~FailureBoard() = default;

  /// Posts this rank's failure. Only the first one is kept.
  virtual void report_failure(transport::ControlMessage::Kind kind, const std::string& text) noexcept = 0;
  /// Why call `sequence` cannot complete: a rank has posted a failure, made a different call under that
  /// number, or destroyed its communicator first. Empty if it still can.
  virtual std::optional<transport::ControlMessage> find_failure(
      std::uint32_t sequence, const transport::Signature& signature) const = 0;
  /// Whether a rank has destroyed its communicator.
  virtual bool is_closed(Rank rank) const = 0;
};

/// See ProgressMonitor.
struct Heartbeat {
  std::uint32_t number = 0;
  bool is_relayed = false;  ///< false if the sender itself has made progress
};

/// Turns a collective that would hang into an error on every rank. It costs nothing while operations make
/// progress: only a stalled one calls check_operation(), which looks for four causes.
///
/// 1. A rank has *failed*: it timed out, aborted, or found one of the causes below. It sends the reason
///    to all ranks in a control message, apart from the payload, and posts it on the FailureBoard.
/// 2. A rank is *lost*, as ProcessWatch reports. Its last messages get a short grace period.
/// 3. A rank has *closed* its communicator. It announces the first sequence number that it never started, so
///    that earlier operations can still complete.
/// 4. Ranks made *different calls* whose messages never meet, so that no signatures are compared.
///
/// For the last, a stalled rank sends an inquiry with its signature to the ranks at distance 1, 2, 4, …, to
/// which it is connected anyway: O(n log n) messages in all. If any two ranks differ, so do two neighbors.
/// Inquiries also find the straggler that holds everyone up, which is rarely the peer that a given rank waits
/// for: it is the one that does not answer. Inquiries and answers gossip the newest such Absence.
///
/// Invariants:
/// - Silence is never a failure. An Absence only adds a name to a warning or to the user's own timeout.
/// - The first failure that a rank learns of is final. Every later collective fails with it, because ranks
///   may disagree about which operations completed.
/// - A rank reports a failure before it throws, so its peers can name the cause rather than its exit.
/// - A rank that learns of a failure propagates it, through shared memory (FailureBoard) and in its `closed`
///   message. That message may overtake the original error report, which comes from another sender. Without
///   the error in it, a peer would mistake this rank's exit for the root cause. A process that aborts sends
///   no `closed` message, so the TCP transport also forwards each report when it delivers that report.
///
/// Callers must hold the progress lock.
class FailureDetector {
 public:
  /// Both arguments must outlive the object.
  FailureDetector(transport::Transport& transport, const CallLog& calls)
      : transport_(transport), calls_(calls) {}

  /// Also posts and reads failures on `board`, which all ranks of the communicator share.
  void use_board(FailureBoard* board) { board_ = board; }

  /// Also posts failures on a board of this rank's node, for ranks that wait in an intra-node part of a
  /// hierarchical collective.
  void post_to_node(FailureBoard& board) { node_boards_.push_back(&board); }

  /// Makes a failure of either communicator one of both, and lets a rank that waits in one answer the
  /// inquiries of the other. That suits an internal part whose calls alternate with those of the whole: a
  /// rank may wait there for one that has already failed.
  void link(FailureDetector& other);
  /// Undoes all links. Call it before the transport is destroyed.
  void unlink() noexcept;

  transport::Transport& transport() const { return transport_; }

  const CallLog& calls() const { return calls_; }

  /// Checks whether a waiting operation can still complete. Throws if the communicator has failed or another
  /// rank called something else. `idle` is the time since the last progress. If it exceeds `next_inquiry`,
  /// this function sends inquiries and sets the time of the next inquiry.
  /// `describe` returns what the operation waits for; it is called only for error messages.
  void check_operation(std::uint32_t sequence, Seconds idle, Seconds& next_inquiry,
                       const std::function<std::string()>& describe);

  /// Sends a heartbeat to the ranks that also get inquiries.
  void send_heartbeat(Heartbeat heartbeat) noexcept;
  /// Returns the newest heartbeat of each sender since the last call. Other control messages wait for the
  /// next check.
  std::vector<Heartbeat> take_heartbeats();

  /// Names the rank that the present wait is probably due to, as a clause that begins with "; ". Empty if
  /// none is known.
  std::string describe_absent() const;

  /// Whether a lower rank has just shown by an inquiry that it is stalled in this operation. Warnings are
  /// left to that rank, so only the lowest waiting rank prints them, and any rank whose lower neighbors are
  /// all absent.
  bool lower_rank_waits_in(std::uint32_t sequence) const;

  /// Returns why a rank sends and receives no more messages: it is lost, or it has destroyed its
  /// communicator. Empty if it may still do so. Without `peer`, that must be true of all other ranks.
  std::string silence_of(std::optional<Rank> peer);

  /// Whether an operation of this communicator is known to have failed.
  bool has_failed() const { return failure_.has_value(); }

  /// The message of that failure; empty if there is none.
  std::string failure() const { return failure_ ? failure_->text : std::string(); }

  /// Throws if an operation of this communicator has already failed.
  void throw_if_failed(const std::function<std::string()>& describe) const;
  /// Reports a failure to all ranks and throws the matching exception with this text.
  [[noreturn]] void fail(transport::ControlMessage::Kind kind, std::uint32_t sequence,
                         const std::string& text);
  /// Reports a failure to all ranks without throwing.
  void report_failure(transport::ControlMessage::Kind kind, std::uint32_t sequence,
                      const std::string& text) noexcept;

  /// Reports a failure that also ends this rank's messages; see Communicator::abort().
  void abort(const std::string& text) noexcept {
    if (!is_aborted_.exchange(true)) report_failure(transport::ControlMessage::Kind::peer_lost, 0, text);
  }

  /// Needs no lock.
  bool is_aborted() const { return is_aborted_.load(std::memory_order_relaxed); }

  /// Tells the other ranks that this one destroys its communicator. Their later operations would wait for
  /// this rank forever, so they fail.
  void announce_end() noexcept;

  /// Time without progress after which an operation asks the other ranks for the first time.
  static constexpr Seconds first_inquiry{0.2};

 private:
  /// A rank that has left an inquiry unanswered.
  struct Absence {
    Rank rank = 0;
    Seconds observed;  ///< when that was last found, on this rank's clock
  };

  void fetch_messages();
  void receive_messages();
  void note_failure(const transport::ControlMessage& failure) noexcept;
  void inquire(std::uint32_t sequence);
  std::string encode_absence() const;
  void note_absence(const transport::ControlMessage& message);

  bool knows_absence() const { return absence_ && absence_->observed >= waiting_since_; }

  void note_waiting_rank(const transport::ControlMessage& inquiry);
  void answer_inquiry(const transport::ControlMessage& inquiry);
  void check_missing(std::uint32_t sequence, Seconds idle, const std::function<std::string()>& describe);

  transport::Transport& transport_;
  const CallLog& calls_;
  FailureBoard* board_ = nullptr;
  std::vector<FailureBoard*> node_boards_;
  std::vector<FailureDetector*> linked_;
  std::deque<transport::ControlMessage> unread_;
  std::map<Rank, Heartbeat> heartbeats_;
  std::atomic<bool> is_aborted_ = false;
  std::optional<transport::ControlMessage>
      failure_;  ///< the first failure; its text names the rank that found it
  /// Ranks that have destroyed their communicator, each with the number of the first operation that it did
  /// not start.
  std::vector<std::pair<Rank, std::uint32_t>> closed_;
  std::optional<Rank> lost_;            ///< the first lost rank, as of the last check_operation()
  base::SteadyClock clock_;             ///< only affects the text of errors
  std::map<Rank, Seconds> unanswered_;  ///< when each neighbor was first asked in vain
  std::optional<Absence> absence_;      ///< the newest finding of any rank
  Seconds waiting_since_{0};            ///< findings from before are stale
  /// For recent operations, when a lower rank last asked about them.
  std::map<std::uint32_t, Seconds> lower_inquiries_;
};

/// The kind of failure that an exception stands for. Other errors than mismatches and timeouts count as a
/// lost peer, since the other ranks wait for this one in vain.
transport::ControlMessage::Kind failure_kind(const std::exception& error);

/// Marks exceptions whose message already names the failed operation, so that an enclosing operation does not
/// name it again.
struct NamesOperation {};

template <class Base>
struct NamedFailure final : Base, NamesOperation {
  using Base::Base;
};

/// The inverse of failure_kind(): throws the matching NamedFailure.
[[noreturn]] void throw_failure(transport::ControlMessage::Kind kind, const std::string& text);

}  // namespace tutti::collectives
