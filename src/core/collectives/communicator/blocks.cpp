#include "collectives/communicator/blocks.hpp"

#include <algorithm>
#include <cstring>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/agreement.hpp"
#include "collectives/messages.hpp"

namespace tutti::collectives {
namespace {

using Blocks = std::vector<std::span<std::byte>>;

/// A message to another rank or from it.
struct BlockMessage {
  Rank peer = 0;
  bool is_receive = false;
  std::span<std::byte> block = {};
};

/// Number of ranks with which a rank exchanges blocks at the same time. It limits the memory for messages
/// that arrive together, and the load on the network of a root.
constexpr std::size_t max_peers = 16;

/// Larger blocks are sent only after the root has asked for them. A root that is late would otherwise have to
/// store those of all ranks.
constexpr std::size_t unasked_bytes = 16 << 10;

/// The buffers and messages of one rank in a call.
struct BlockTransfer {
  /// The block that this rank keeps, and its place in the output.
  std::span<std::byte> own = {};
  std::span<std::byte> place = {};
  std::vector<BlockMessage> messages = {};
  std::size_t peers = max_peers;  ///< number of ranks with which to exchange messages at the same time
  /// For an alltoallv, the elements that this rank sends to each rank and expects from it. Empty for calls
  /// whose signature determines the size of every block.
  std::vector<std::uint64_t> sent_counts = {};
  std::vector<std::uint64_t> expected_counts = {};

  void send(Rank peer, std::span<std::byte> block) { messages.push_back({peer, false, block}); }

  void receive(Rank peer, std::span<std::byte> block) { messages.push_back({peer, true, block}); }
};

/// Returns the other ranks, beginning with the next one, so that not all ranks send to the same one at first.
std::vector<Rank> ranks_after(Rank rank, Rank ranks) {
  std::vector<Rank> others;
  for (Rank i = 1; i < ranks; ++i) others.push_back((rank + i) % ranks);
  return others;
}

/// Carries out the messages of a transfer in their order.
///
/// The counts of an alltoallv differ between ranks, so the signature cannot contain them. Instead, each rank
/// first tells every other one how much it will send. It writes no output and posts no receive for a block
/// before all counts are the expected ones: MPI libraries write past a receive buffer that is too short.
class BlockTask final : public Task {
 public:
  BlockTask(FailureDetector& detector, std::uint32_t sequence, std::size_t longest, BlockTransfer transfer)
      : detector_(detector), sequence_(sequence), longest_(longest), transfer_(std::move(transfer)) {}

  Status advance() override {
    if (!has_started_) {
      if (!transfer_.sent_counts.empty() && !compare_counts()) return Status::waiting;
      has_started_ = true;
      if (!transfer_.own.empty() && transfer_.own.data() != transfer_.place.data())
        std::memcpy(transfer_.place.data(), transfer_.own.data(), transfer_.own.size());
    }
    const std::size_t before = next_;
    for (; next_ < transfer_.messages.size() && open_.size() < transfer_.peers; ++next_) {
      const auto& [peer, is_receive, block] = transfer_.messages[next_];
      PeerMessages& messages =
          open_.try_emplace(peer, detector_, sequence_, block_channel, longest_).first->second;
      is_receive ? messages.receive(peer, block) : messages.send(peer, block);
    }
    bool progressed = next_ != before;
    for (auto& [peer, messages] : open_) progressed = messages.advance() || progressed;
    std::erase_if(open_, [](const auto& peer) { return peer.second.complete(); });
    if (next_ == transfer_.messages.size() && open_.empty()) return Status::complete;
    return progressed ? Status::progressed : Status::waiting;
  }

  bool has_checked_peers() const override { return has_started_; }

  std::string waiting_for() const override {
    if (!has_started_ && count_messages_) return "waits for the counts of " + count_messages_->awaited_peer();
    return open_.empty() ? "has not started"
                         : "waits for " + detector_.transport().describe(open_.begin()->first);
  }

  void cancel(const std::string& /*reason*/) noexcept override {
    count_messages_.reset();
    open_.clear();
  }

 private:
  static constexpr std::uint8_t count_channel = 0;
  static constexpr std::uint8_t block_channel = 1;

  /// Returns whether the counts of all ranks have arrived. Throws MismatchError if one is not the expected.
  bool compare_counts() {
    const transport::Transport& transport = detector_.transport();
    if (!count_messages_) {
      announced_ = transfer_.expected_counts;
      count_messages_.emplace(detector_, sequence_, count_channel, sizeof(std::uint64_t));
      for (const Rank peer : ranks_after(transport.rank(), transport.size())) {
        const auto i = static_cast<std::size_t>(peer);
        count_messages_->receive(peer, std::as_writable_bytes(std::span(&announced_[i], 1)));
        count_messages_->send(peer, std::as_bytes(std::span(&transfer_.sent_counts[i], 1)));
      }
    }
    count_messages_->advance();
    if (!count_messages_->complete()) return false;
    const auto [announced, expected] = std::ranges::mismatch(announced_, transfer_.expected_counts);
    if (announced == announced_.end()) return true;
    base::fail<MismatchError>("{} sends {} elements to this rank, which expects {}; {}",
                              transport.describe(static_cast<Rank>(announced - announced_.begin())),
                              *announced, *expected, uneven_counts_advice);
  }

  FailureDetector& detector_;
  std::uint32_t sequence_;
  std::size_t longest_;
  BlockTransfer transfer_;
  std::vector<std::uint64_t> announced_;  ///< the elements that each rank says it will send
  std::optional<PeerMessages> count_messages_;
  bool has_started_ = false;  ///< whether blocks are being transferred
  std::size_t next_ = 0;
  std::map<Rank, PeerMessages> open_;
};

/// Returns the block of each rank in a buffer.
Blocks blocks_of(std::span<std::byte> buffer, std::span<const std::size_t> counts,
                 std::size_t element_bytes) {
  Blocks blocks;
  std::size_t at = 0;
  for (const std::size_t count : counts) {
    blocks.push_back(buffer.subspan(at, count * element_bytes));
    at += blocks.back().size();
  }
  return blocks;
}

/// The cast allows sends and receives to share one type. Nothing writes to the buffers of sends.
std::span<std::byte> bytes_of(const void* data, std::size_t bytes) {
  return {static_cast<std::byte*>(const_cast<void*>(data)), bytes};
}

BlockTransfer rooted_transfer(const Call& call, Rank rank, Rank ranks) {
  const bool is_scatter = call.collective == schedule::Collective::scatter;
  const std::span<std::byte> own = bytes_of(is_scatter ? call.output : call.input, call.bytes());
  const bool must_ask = !is_scatter && own.size() > unasked_bytes;
  BlockTransfer transfer;
  if (rank != call.root) {
    transfer.peers = 1;  // so that it sends after the root has asked
    if (must_ask) transfer.receive(call.root, {});
    is_scatter ? transfer.receive(call.root, own) : transfer.send(call.root, own);
    return transfer;
  }
  const auto all =
      bytes_of(is_scatter ? call.input : call.output, own.size() * static_cast<std::size_t>(ranks));
  const auto block = [&](Rank r) {
    return all.subspan(own.size() * static_cast<std::size_t>(r), own.size());
  };
  transfer.own = is_scatter ? block(rank) : own;
  transfer.place = is_scatter ? own : block(rank);
  if (is_scatter) transfer.peers = static_cast<std::size_t>(ranks);  // a late rank does not delay the others
  for (const Rank peer : ranks_after(rank, ranks)) {
    if (must_ask) transfer.send(peer, {});
    is_scatter ? transfer.send(peer, block(peer)) : transfer.receive(peer, block(peer));
  }
  return transfer;
}

BlockTransfer uneven_transfer(const Call& call, Rank rank, Rank ranks) {
  const std::size_t size = call.element_bytes();
  const Blocks sent =
      blocks_of(bytes_of(call.input, call.input_count(rank, ranks) * size), call.sent_counts, size);
  const Blocks received =
      blocks_of(bytes_of(call.output, call.output_count(rank, ranks) * size), call.expected_counts, size);
  BlockTransfer transfer{.own = sent[static_cast<std::size_t>(rank)],
                         .place = received[static_cast<std::size_t>(rank)],
                         .sent_counts = {call.sent_counts.begin(), call.sent_counts.end()},
                         .expected_counts = {call.expected_counts.begin(), call.expected_counts.end()}};
  // In step i, each rank sends to the rank i places after it, and receives from the one i places before.
  for (const Rank to : ranks_after(rank, ranks)) {
    const Rank from = (2 * rank + ranks - to) % ranks;
    transfer.send(to, sent[static_cast<std::size_t>(to)]);
    transfer.receive(from, received[static_cast<std::size_t>(from)]);
  }
  return transfer;
}

}  // namespace

std::unique_ptr<Task> make_block_task(BackendContext& communicator, const Call& call,
                                      std::uint32_t sequence) {
  const auto make_transfer =
      call.collective == schedule::Collective::alltoallv ? uneven_transfer : rooted_transfer;
  FailureDetector& detector = communicator.detector();
  return with_agreement(
      std::make_unique<BlockTask>(detector, sequence, communicator.runtime().options.message_bytes,
                                  make_transfer(call, communicator.rank(), communicator.size())),
      detector, sequence);
}

}  // namespace tutti::collectives
