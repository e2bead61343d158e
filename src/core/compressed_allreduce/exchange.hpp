#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/communicator_state.hpp"
#include "collectives/messages.hpp"
#include "collectives/task_operation.hpp"

namespace tutti::compressed_allreduce {

/// Describes what ranks reduce together, such as compressed gradients or a buffer in GPU memory. It fills and
/// reads the parts that ranks send each other; a Transfer sends them.
///
/// Every rank has one part of the result. If parts have owners, each rank first sends every owner its
/// contribution, and the owner reduces the contributions. Then all ranks receive all parts.
///
/// On the host, `stream` is null. On a GPU, all pointers are device pointers at multiples of 16 bytes, and
/// the functions only enqueue work on the stream.
class Exchange : private base::NonCopyable {
 public:
  using Stream = void*;

  virtual ~Exchange() = default;

  /// Returns where the part of a rank begins, in bytes.
  std::size_t offset(Rank rank) const { return offsets_[static_cast<std::size_t>(rank)]; }

  std::size_t bytes(Rank rank) const { return offset(rank + 1) - offset(rank); }

  std::size_t bytes() const { return offsets_.back(); }

  /// Whether parts have owners, which reduce() them.
  virtual bool has_owners() const = 0;

  /// Whether the parts of owners are sent to all ranks. Otherwise unpack() reads only the part of this rank.
  virtual bool spreads() const { return true; }

  /// Size in bytes of the temporary memory that pack() needs.
  virtual std::size_t scratch_bytes() const { return 0; }

  /// Writes the contributions to the parts of all owners. Without owners, writes the part of this rank.
  virtual void pack(std::byte* /*out*/, std::byte* /*scratch*/, Stream /*stream*/) {}

  /// Writes the contribution to the part of one owner, which is then sent while others are written. Exchanges
  /// on the host override it instead of pack().
  virtual void pack_for(Rank /*owner*/, std::byte* /*out*/) {}

  /// Reduces the contributions of all ranks, in rank order, to the part of this rank.
  virtual void reduce(std::span<const std::byte* const> /*contributions*/, std::byte* /*out*/,
                      Stream /*stream*/) {}

  /// Reads the parts of all ranks, one after the other.
  virtual void unpack(const std::byte* parts, Stream stream) = 0;

  /// Returns the exchange that follows this one. Null if there is none. On the host, it is called once, after
  /// unpack(). On a GPU, it is also called before, to find out how much memory is needed.
  virtual std::unique_ptr<Exchange> next() { return nullptr; }

 protected:
  std::vector<std::size_t> offsets_{0};  ///< offset of each part, followed by the size of all
};

/// Where an ExchangeTask places parts in memory, in bytes. Contributions to other owners are at the start.
struct PartLayout {
  PartLayout(const Exchange& exchange, Rank ranks, Rank rank);

  std::size_t received = 0;  ///< contributions of the other ranks to the part of this rank
  std::size_t results = 0;   ///< the parts of all ranks
  std::size_t end = 0;
};

/// How parts travel between ranks: by messages or NCCL.
class Transfer : private base::NonCopyable {
 public:
  /// Cancels unfinished messages.
  virtual ~Transfer() = default;

  /// Returns memory for the parts of one exchange, followed by `scratch` bytes.
  virtual std::byte* reserve(std::size_t parts, std::size_t scratch) = 0;

  /// The CUDA stream on which parts are written and read. Null on the host.
  virtual Exchange::Stream stream() const { return nullptr; }

  /// Sends a part, which lies in the reserved memory. There is one message to each peer until advance()
  /// returns Status::complete.
  virtual void send(Rank peer, std::span<const std::byte> part) = 0;
  /// Receives a part in the same way.
  virtual void receive(Rank peer, std::span<std::byte> part) = 0;
  /// Continues all messages without waiting. They are complete if later work on the stream can use them.
  virtual collectives::Status advance() = 0;

  /// Returns Status::complete if the work on the stream has ended. Called after the last exchange.
  virtual collectives::Status finish() { return collectives::Status::complete; }

  /// Describes what it waits for. Empty if it only knows that parts of other ranks are missing.
  virtual std::string waiting_for() const { return {}; }

  /// Throws if parts can no longer arrive.
  virtual void check() {}

  /// Ends all messages after a failure on any rank.
  virtual void cancel(const std::string& /*reason*/) noexcept {}
};

/// Sends parts as messages from host memory, or from other memory that MPI can read.
class MessageTransfer final : public Transfer {
 public:
  /// `longest` is the largest size of an MPI message in bytes. It uses the channels `channel` and
  /// `channel` + 1. For `on_device`, see PeerMessages.
  MessageTransfer(collectives::FailureDetector& detector, std::uint32_t sequence, std::size_t longest,
                  std::uint8_t channel = 0, bool on_device = false)
      : detector_(detector),
        sequence_(sequence),
        longest_(longest),
        channel_(channel),
        on_device_(on_device) {}

  /// Uses this memory for the parts, instead of that of reserve().
  void use(std::shared_ptr<const void> memory) { memory_ = std::move(memory); }

  std::byte* reserve(std::size_t parts, std::size_t scratch) override;

  void send(Rank peer, std::span<const std::byte> part) override { messages().send(peer, part); }

  void receive(Rank peer, std::span<std::byte> part) override { messages().receive(peer, part); }

  collectives::Status advance() override;

  std::string waiting_for() const override {
    return messages_ ? "waits for " + messages_->awaited_peer() : "";
  }

  void cancel(const std::string& /*reason*/) noexcept override { messages_.reset(); }

 private:
  collectives::PeerMessages& messages();

  collectives::FailureDetector& detector_;
  std::uint32_t sequence_;
  std::size_t longest_;
  std::uint8_t channel_;
  bool on_device_;
  std::uint8_t round_ = 0;              ///< 0 and 1 in turns
  std::shared_ptr<const void> memory_;  ///< kept while MPI may access it
  std::optional<collectives::PeerMessages> messages_;
};

/// Carries out an exchange, and those that follow it, with any transfer.
class ExchangeTask final : public collectives::Task {
 public:
  ExchangeTask(std::unique_ptr<Exchange> exchange, std::unique_ptr<Transfer> transfer, Rank rank, Rank ranks)
      : exchange_(std::move(exchange)), transfer_(std::move(transfer)), rank_(rank), ranks_(ranks) {}

  collectives::Status advance() override;
  std::string waiting_for() const override;

  void check(Seconds /*idle*/) override { transfer_->check(); }

  void cancel(const std::string& reason) noexcept override { transfer_->cancel(reason); }

 private:
  enum class Step : std::uint8_t { pack, reduce, unpack };

  std::byte* contribution(Rank from) const;
  void pack();
  void reduce();
  void spread();
  void unpack();

  std::unique_ptr<Exchange> exchange_;  ///< null after the last one
  std::unique_ptr<Transfer> transfer_;
  Rank rank_;
  Rank ranks_;
  Step step_ = Step::pack;
  std::byte* memory_ = nullptr;
  std::optional<PartLayout> layout_;
};

/// Starts an exchange of parts in host memory. Ranks compare `call` to detect that one called something else.
std::shared_ptr<collectives::AsyncOperation> start_exchange(collectives::CommunicatorState& communicator,
                                                            const collectives::Call& call,
                                                            std::unique_ptr<Exchange> exchange);

}  // namespace tutti::compressed_allreduce
