#pragma once

#include <cstdint>
#include <deque>
#include <exception>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "base/non_copyable.hpp"
#include "transport/mpi/mpi_call.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Carries the point-to-point messages over MPI, for all communicators of a session. Ranks are those of
/// the session, and `identity` names the communicator, as in ControlChannel. Like that, it is thread-safe,
/// and outlives the session.
///
/// It has an MPI communicator of its own. A message may still be on its way when its
/// receiver ends a communicator, and MPI would hand it to the next one that gets the same context number.
///
/// A message is a header, which includes a short payload. A longer one follows in parts under another tag.
/// The receiver probes for headers, and posts the receives of their parts in the same order, which is the
/// order in which MPI matches them.
///
/// MPI cannot give a buffer back before its transfer has ended, so both sides copy. The parts let these two
/// copies overlap with the transfer.
class MessageChannel : private base::NonCopyable {
 public:
  struct Send;

  /// Collective over `world`, the processes of the session.
  explicit MessageChannel(MPI_Comm world);

  /// Starts to send a copy of `data`. The send continues if the result is dropped.
  std::shared_ptr<Send> send(std::uint64_t identity, Rank peer, std::uint32_t tag,
                             std::span<const std::byte> data);
  /// Returns whether all its MPI messages are complete. Throws PeerLostError.
  bool test(Send& send);

  /// Makes take() keep the messages of a communicator until close(). Those of others are dropped. No rank can
  /// send before all have opened it, since creating a communicator is collective.
  void open(std::uint64_t identity);
  void close(std::uint64_t identity);

  /// See Transport::take_message(). Throws std::bad_alloc, and loses nothing, if a part finds no memory.
  std::optional<UserMessage> take(std::uint64_t identity);
  /// Continues to receive the messages that have begun to arrive, since their senders may be waiting for
  /// that. Errors are left to take().
  void advance() noexcept;
  /// Whether a payload from this rank is being received, or another thread has left one for take().
  bool is_arriving(std::uint64_t identity, Rank from) const;

  /// See ControlChannel.
  MPI_Comm world() const { return comm_; }

  std::vector<std::int64_t> sent_counts() const;
  bool drain(std::int64_t expected);

 private:
  /// An MPI message that is being received.
  struct Piece {
    std::shared_ptr<std::byte[]> memory;
    MPI_Request request = MPI_REQUEST_NULL;
  };

  /// What is arriving from one rank.
  struct Arrivals {
    std::list<Piece> headers;
    std::list<Piece> parts;     ///< of the message of the first header
    std::size_t posted = 0;     ///< the bytes of that message whose parts were posted
    std::size_t delivered = 0;  ///< and those that were handed over
    bool has_failed = false;    ///< then nothing more is delivered, since a part is missing
  };

  static bool is_complete(Send& send);
  void post(std::list<Piece>& pieces, Rank from, int tag, std::size_t bytes);
  bool accept_header();
  bool deliver_next(Rank from, Arrivals& arrivals);
  bool deliver_some();
  bool receive_some();

  MPI_Comm comm_ = MPI_COMM_NULL;
  mutable std::mutex mutex_;  ///< guards the members below, and all sends
  std::vector<std::int64_t> sent_counts_;
  std::int64_t received_count_ = 0;
  std::list<std::shared_ptr<Send>> outgoing_;
  std::map<Rank, Arrivals> incoming_;  ///< only ranks from which something is arriving
  std::map<std::uint64_t, std::deque<UserMessage>> inboxes_;
  std::exception_ptr failure_;  ///< from advance(), for the next take()
};

}  // namespace tutti::transport
