#pragma once

#include <cstdint>
#include <deque>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "base/non_copyable.hpp"
#include "transport/mpi/mpi_call.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Carries the point-to-point messages over MPI, for all communicators of a session. Ranks are those of
/// the session, and `identity` names the communicator, as in ControlChannel. Like that, it is thread-safe,
/// and must exist until MPI is finalized.
///
/// It has an MPI communicator of its own, which is never freed. A message may still be on its way when its
/// receiver ends a communicator, and MPI would hand it to the next one that gets the same context number.
///
/// A message is a header, which includes a short payload. A longer one follows under another tag. The
/// receiver probes for headers, and posts the receives of their payloads in the same order, which is the
/// order in which MPI matches them.
class MessageChannel : private base::NonCopyable {
 public:
  struct Transfer;

  /// Collective over `world`, the processes of the session.
  explicit MessageChannel(MPI_Comm world);

  /// Starts a send. It continues if the result is dropped.
  std::shared_ptr<Transfer> send(std::uint64_t identity, UserMessage message);
  /// Returns whether all MPI messages of a transfer are complete. Throws PeerLostError.
  bool test(Transfer& transfer);

  /// Makes take() keep the messages of a communicator until close(). Those of others are dropped. No rank can
  /// send before all have opened it, since creating a communicator is collective.
  void open(std::uint64_t identity);
  void close(std::uint64_t identity);

  /// See Transport::take_message(). Throws std::bad_alloc, and loses nothing, if a payload finds no memory.
  std::optional<UserMessage> take(std::uint64_t identity);
  /// Whether a payload from this rank is being received, or another thread has left one for take().
  bool is_arriving(std::uint64_t identity, Rank from) const;

  /// See ControlChannel.
  std::vector<std::int64_t> sent_counts() const;
  bool drain(std::int64_t expected);

 private:
  static bool is_complete(Transfer& transfer);
  void receive_all();
  bool accept_header();
  void start_payload(Transfer& transfer, bool is_receive);

  MPI_Comm comm_ = MPI_COMM_NULL;
  mutable std::mutex mutex_;  ///< guards the members below, and all transfers
  std::vector<std::int64_t> sent_counts_;
  std::int64_t received_count_ = 0;
  std::list<std::shared_ptr<Transfer>> outgoing_;
  std::list<std::shared_ptr<Transfer>> incoming_;  ///< oldest first
  std::shared_ptr<Transfer> unallocated_;          ///< has its header, but no memory for its payload yet
  std::map<std::uint64_t, std::deque<UserMessage>> inboxes_;
};

}  // namespace tutti::transport
