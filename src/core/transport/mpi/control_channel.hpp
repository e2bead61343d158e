#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "base/non_copyable.hpp"
#include "transport/mpi/mpi_call.hpp"
#include "transport/transport.hpp"

namespace tutti::transport {

/// Exchanges the control messages of all communicators of a session.
///
/// They use one MPI communicator, which outlives the session. Control messages may arrive after the
/// communicator that they are about was destroyed. If they were sent on that one, MPI could deliver them to a
/// new communicator with the same context ID. Thread-safe, since the groups of join() have progress locks of
/// their own. See channel_closing.hpp for its end.
class ControlChannel : private base::NonCopyable {
 public:
  /// Collective over `world`, the processes of the session.
  explicit ControlChannel(MPI_Comm world);

  /// A communicator with the ranks of the session.
  MPI_Comm world() const { return comm_; }

  /// Sends a message about the communicator with this identity. `to` contains the receivers, as ranks in
  /// the session. Does not wait, and ignores errors. An inquiry or answer is omitted while an earlier
  /// one to the same rank about the same communicator is still being sent.
  void send(const std::vector<Rank>& to, std::uint64_t identity, const ControlMessage& message) noexcept;
  /// Returns the next message about this communicator, if one has arrived.
  std::optional<ControlMessage> receive(std::uint64_t identity);

  /// The number of messages that this rank has sent to each rank.
  std::vector<std::int64_t> sent_counts() const;
  /// Receives pending messages. Returns true once `expected` have been received in total and all sends are
  /// complete.
  bool drain(std::int64_t expected);

 private:
  struct Data;

  /// A message that MPI has not sent to all processes.
  struct Outgoing {
    std::uint64_t identity = 0;
    std::vector<Rank> to;
    std::shared_ptr<Data> data;
    std::vector<MPI_Request> requests;
  };

  void release_sent() noexcept;
  void receive_all();

  MPI_Comm comm_ = MPI_COMM_NULL;
  mutable std::mutex mutex_;  ///< guards the members below
  std::vector<std::int64_t> sent_counts_;
  std::int64_t received_count_ = 0;
  std::list<Outgoing> outgoing_;
  /// Received messages, each with the identity of its communicator.
  std::list<std::pair<std::uint64_t, ControlMessage>> arrived_;
};

}  // namespace tutti::transport
