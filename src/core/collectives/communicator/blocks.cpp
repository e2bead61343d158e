#include "collectives/communicator/blocks.hpp"

#include <algorithm>
#include <cstring>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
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

constexpr std::uint8_t count_channel = 0;
constexpr std::uint8_t block_channel = 1;

/// The buffers and messages of one rank in a call.
struct BlockTransfer {
  /// The block that this rank keeps, and its place in the output.
  std::span<std::byte> own = {};
  std::span<std::byte> place = {};
  std::vector<BlockMessage> messages = {};
  std::size_t peers = max_peers;  ///< number of ranks with which to exchange messages at the same time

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
class BlockTask final : public Task {
 public:
  BlockTask(FailureDetector& detector, std::uint32_t sequence, std::size_t longest, BlockTransfer transfer)
      : detector_(detector), sequence_(sequence), longest_(longest), transfer_(std::move(transfer)) {}

  Status advance() override {
    if (!has_started_) {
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

  std::string waiting_for() const override {
    return open_.empty() ? "has not started"
                         : "waits for " + detector_.transport().describe(open_.begin()->first);
  }

  void cancel(const std::string& /*reason*/) noexcept override { open_.clear(); }

 private:
  FailureDetector& detector_;
  std::uint32_t sequence_;
  std::size_t longest_;
  BlockTransfer transfer_;
  bool has_started_ = false;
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

/// An alltoallv. Its counts differ between ranks, so the signature cannot contain them.
///
/// Instead, each rank first sends an announcement to every other one: a Header, and the block if that is
/// short. It writes no output and posts no further receive before the counts of all ranks agree, because MPI
/// libraries write past a receive buffer that is too short.
class UnevenTask final : public Task {
 public:
  UnevenTask(FailureDetector& detector, std::uint32_t sequence, std::size_t longest, const Call& call)
      : detector_(detector),
        sequence_(sequence),
        longest_(longest),
        rank_(detector.transport().rank()),
        ranks_(detector.transport().size()),
        element_bytes_(call.element_bytes()),
        sent_(blocks_of(bytes_of(call.input, call.input_count(rank_, ranks_) * element_bytes_),
                        call.sent_counts, element_bytes_)),
        expected_(blocks_of(bytes_of(call.output, call.output_count(rank_, ranks_) * element_bytes_),
                            call.expected_counts, element_bytes_)) {}

  Status advance() override {
    if (blocks_) return blocks_->advance();
    const bool is_new = !announcements_;
    if (is_new) announce();
    const bool progressed = advance_announcements() || is_new;
    if (announcements_->complete() && counts_agree())
      return blocks_.emplace(detector_, sequence_, longest_, unpack()).advance();
    return progressed ? Status::progressed : Status::waiting;
  }

  std::string waiting_for() const override {
    if (blocks_) return blocks_->waiting_for();
    if (!announcements_) return "has not started";
    return announcements_->complete() ? "waits for the report of a rank whose counts differ"
                                      : "waits for the counts of " + announcements_->awaited_peer();
  }

  void cancel(const std::string& /*reason*/) noexcept override {
    announcements_.reset();
    blocks_.reset();
  }

 private:
  struct Header {
    std::uint64_t bytes = 0;  ///< of the block for the receiver
    /// The sum of hashes of all blocks that the sender sends, minus those of the blocks that it expects. The
    /// balances of all ranks add up to 0 if their counts agree, which tells a rank about the other pairs.
    std::uint64_t balance = 0;
  };

  /// Where a block begins in an announcement. The gap lets the size tell an empty block from a long one.
  static constexpr std::size_t block_offset = sizeof(Header) + 8;

  static std::span<std::byte> block(const Blocks& blocks, Rank peer) {
    return blocks[static_cast<std::size_t>(peer)];
  }

  /// The longest block in an announcement. A rank stores those of all ranks at once.
  std::size_t short_bytes() const {
    return std::clamp<std::size_t>((256 << 10) / sent_.size(), 256, 64 << 10);
  }

  bool is_short(std::span<std::byte> data) const { return data.size() <= short_bytes(); }

  std::size_t announcement_bytes(std::span<std::byte> data) const {
    return is_short(data) ? block_offset + data.size() : sizeof(Header);
  }

  void announce() {
    const auto hash = [](Rank from, Rank to, std::span<std::byte> data) {
      return base::mix(base::mix(static_cast<std::uint64_t>(from) << 32U | static_cast<std::uint64_t>(to)) +
                       data.size());
    };
    const std::vector<Rank> peers = ranks_after(rank_, ranks_);
    std::size_t bytes = 0;
    for (const Rank peer : peers) {
      balance_ += hash(rank_, peer, block(sent_, peer)) - hash(peer, rank_, block(expected_, peer));
      bytes += announcement_bytes(block(sent_, peer)) + announcement_bytes(block(expected_, peer));
    }
    const std::shared_ptr<std::byte[]> memory = transport::allocate_payload(bytes);
    announcements_.emplace(detector_, sequence_, count_channel, longest_).keep_alive(memory);
    std::byte* next = memory.get();
    const auto take_room = [&](std::span<std::byte> data) {
      const std::size_t size = announcement_bytes(data);
      return std::span(std::exchange(next, next + size), size);
    };
    received_.resize(sent_.size());
    for (const Rank peer : peers) {
      const std::span<std::byte> data = block(sent_, peer);
      const std::span<std::byte> sent = take_room(data);
      const Header header{data.size(), balance_};
      std::memcpy(sent.data(), &header, sizeof header);
      if (is_short(data)) {
        std::ranges::fill(sent.subspan(sizeof header, block_offset - sizeof header), std::byte{0});
        std::ranges::copy(data, sent.begin() + block_offset);
      }
      announcements_->receive_whole(
          peer, received_[static_cast<std::size_t>(peer)] = take_room(block(expected_, peer)));
      announcements_->send_whole(peer, sent);
    }
  }

  bool advance_announcements() {
    try {
      return announcements_->advance();
    } catch (const transport::WrongSizeError& error) {
      if (error.bytes < block_offset)
        fail(error.peer, fmt::format("more than {}", short_bytes() / element_bytes_));
      fail(error.peer, std::to_string((error.bytes - block_offset) / element_bytes_));
    }
  }

  [[noreturn]] void fail(Rank peer, const std::string& count) const {
    base::fail<MismatchError>("{} sends {} elements to this rank, which expects {}; {}",
                              detector_.transport().describe(peer), count,
                              block(expected_, peer).size() / element_bytes_, uneven_counts_advice);
  }

  /// Throws MismatchError if a block for this rank has another size than expected. If that is so for another
  /// rank, it returns false, and the report of that rank ends the call.
  bool counts_agree() const {
    std::uint64_t balance = balance_;
    for (Rank peer = 0; peer < ranks_; ++peer) {
      if (peer == rank_) continue;
      Header header;
      std::memcpy(&header, block(received_, peer).data(), sizeof header);
      if (header.bytes != block(expected_, peer).size())
        fail(peer, std::to_string(header.bytes / element_bytes_));
      balance += header.balance;
    }
    return balance == 0;
  }

  /// Writes the blocks that came with the announcements to the output, and returns what is left to do.
  BlockTransfer unpack() const {
    BlockTransfer transfer{.own = block(sent_, rank_), .place = block(expected_, rank_)};
    // In step i, each rank sends to the rank i places after it, and receives from the one i places before.
    for (const Rank to : ranks_after(rank_, ranks_)) {
      const Rank from = (2 * rank_ + ranks_ - to) % ranks_;
      if (!is_short(block(sent_, to))) transfer.send(to, block(sent_, to));
      const std::span<std::byte> place = block(expected_, from);
      if (is_short(place))
        std::ranges::copy(block(received_, from).subspan(block_offset), place.begin());
      else
        transfer.receive(from, place);
    }
    return transfer;
  }

  FailureDetector& detector_;
  std::uint32_t sequence_;
  std::size_t longest_;
  Rank rank_;
  Rank ranks_;
  std::size_t element_bytes_;
  Blocks sent_;
  Blocks expected_;
  std::uint64_t balance_ = 0;
  Blocks received_;  ///< the announcements, by sender
  std::optional<PeerMessages> announcements_;
  std::optional<BlockTask> blocks_;  ///< the other messages; empty until the counts agree
};

}  // namespace

std::unique_ptr<Task> make_block_task(BackendContext& communicator, const Call& call,
                                      std::uint32_t sequence) {
  FailureDetector& detector = communicator.detector();
  const std::size_t longest = communicator.runtime().options.message_bytes;
  if (call.collective == schedule::Collective::alltoallv)
    return std::make_unique<UnevenTask>(detector, sequence, longest, call);
  return with_agreement(
      std::make_unique<BlockTask>(detector, sequence, longest,
                                  rooted_transfer(call, communicator.rank(), communicator.size())),
      communicator, sequence);
}

}  // namespace tutti::collectives
