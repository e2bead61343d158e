#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/failure_detector.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// Sends and receives messages with several peers at the same time, for operations that do not use a
/// schedule. Long messages are split into parts of at most `longest` bytes, so that MPI can send them
/// eagerly. Messages between two ranks on one channel match in order.
///
/// Callers must hold the progress lock.
class PeerMessages : private base::NonCopyable {
 public:
  /// `detector` must outlive the object. `channel` is the channel: below transport::channel_limit, and
  /// different for each round of messages of an operation. If `on_device` is true, the buffers are in device
  /// memory. Only MPI can read these, so the signature is sent in a message of its own.
  PeerMessages(FailureDetector& detector, std::uint32_t sequence, std::uint8_t channel, std::size_t longest,
               bool on_device = false);
  /// Cancels messages that are not complete. The transport keeps buffers that MPI may still access; see
  /// keep_alive().
  ~PeerMessages();

  /// Passes an owner of the message buffers. It is released when MPI no longer accesses them.
  void keep_alive(std::shared_ptr<const void> memory) { memory_.push_back(std::move(memory)); }

  void send(Rank peer, std::span<const std::byte> bytes);
  /// Only one receive from a peer may be open on a channel: under MPI, a second one could take the payload of
  /// the first for its signature.
  void receive(Rank peer, std::span<std::byte> bytes);
  /// Like send() and receive(), but in a single part, which lets the receiver learn of another size; see
  /// transport::WrongSizeError.
  void send_whole(Rank peer, std::span<const std::byte> bytes);
  void receive_whole(Rank peer, std::span<std::byte> bytes);
  /// Tests all open messages. Returns whether one of them has completed.
  bool advance();

  bool complete() const { return open_.empty(); }

  /// Counts only receives if there are any, since a send is complete as soon as a socket has buffered it.
  double fraction_done() const;

  /// Describes the peer of the oldest open message, for errors.
  std::string awaited_peer() const {
    return complete() ? "no rank" : transport_.describe(open_.front().peer);
  }

 private:
  struct Open {
    Rank peer;
    transport::RequestId request;
    bool is_receive;
  };

  template <class Byte, class Post>
  void post_parts(Rank peer, std::span<Byte> bytes, const Post& post);

  transport::Transport& transport_;
  transport::Tag tag_;
  transport::Signature signature_;
  std::size_t longest_;
  bool on_device_;
  std::vector<Open> open_;
  std::size_t sends_ = 0;  ///< all that were posted
  std::size_t receives_ = 0;
  std::vector<std::shared_ptr<const void>> memory_;
};

}  // namespace tutti::collectives
