#include <algorithm>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "collectives/call.hpp"
#include "cuda/coded.hpp"

namespace tutti::cuda {

using schedule::Collective;

namespace {

/// Largest total size of all contributions for which every rank receives and adds all of them. Larger ones
/// are reduced by owners, which takes a second step.
constexpr std::size_t one_step_bytes = std::size_t{128} << 10U;

/// Any collective on GPU buffers. Long buffers are divided into pieces, each with an exchange of its own. In
/// a reduction, one kernel adds the contributions of all ranks in canonical order.
///
/// The prescale of the call must be 1, and a reduction can have at most most_peers ranks.
class DenseExchange final : public Exchange {
 public:
  /// Largest size of a piece in bytes, over all blocks.
  static constexpr std::size_t piece_bytes = std::size_t{64} << 20U;

  /// The buffers of the call must outlive the exchange, but its counts need not.
  DenseExchange(DeviceApi& api, const collectives::Call& call, Rank rank, Rank ranks)
      : DenseExchange(
            api, call,
            std::make_shared<const std::vector<std::size_t>>(call.counts.begin(), call.counts.end()), rank,
            ranks, 0) {}

  using Counts = std::shared_ptr<const std::vector<std::size_t>>;

  /// Creates the exchange of a later piece, which begins with element `first` of each block.
  DenseExchange(DeviceApi& api, const collectives::Call& call, Counts counts, Rank rank, Rank ranks,
                std::size_t first)
      : api_(api),
        call_(call),
        counts_(std::move(counts)),
        rank_(rank),
        ranks_(ranks),
        size_(call.element_bytes()),
        first_(first),
        longest_(counts_->empty() ? call.count : *std::ranges::max_element(*counts_)) {
    call_.counts = *counts_;
    const Collective what = call.collective;
    const bool by_rank = schedule::is_by_rank(what);
    const auto p = static_cast<std::size_t>(ranks);
    count_ = std::min(longest_ - first, std::max<std::size_t>(piece_bytes / size_ / (by_rank ? p : 1), 1));
    one_step_ = ranks == 1 || (what == Collective::allreduce && count_ * size_ * p <= one_step_bytes);
    if (ranks == 1) {
      count_ = longest_;
      offsets_.push_back(0);
      return;
    }
    // For an allreduce, every rank owns as many elements. For reduce and broadcast, the root owns all.
    const std::size_t whole = padded(count_ * size_);
    const std::size_t slice = padded((count_ + p - 1) / p * size_);
    for (Rank r = 0; r < ranks; ++r) {
      std::size_t bytes = one_step_ || r == call.root ? whole : 0;
      if (by_rank) bytes = padded(block(r) * size_);
      if (what == Collective::allreduce && !one_step_)
        bytes = std::min(slice, whole - std::min(whole, offsets_.back()));
      offsets_.push_back(offsets_.back() + bytes);
    }
  }

  bool has_owners() const override { return schedule::is_reduction(call_.collective) && !one_step_; }

  bool spreads() const override {
    return call_.collective != Collective::reduce && call_.collective != Collective::reduce_scatter;
  }

  std::size_t scratch_bytes() const override { return adds_in_scratch() ? padded(count_ * size_) : 0; }

  void pack(std::byte* out, std::byte* scratch, Stream stream) override {
    scratch_ = scratch;
    if (ranks_ == 1) return;
    const auto* const in = static_cast<const std::byte*>(call_.input) + first_ * size_;
    if (call_.collective == Collective::reduce_scatter) {
      for (Rank r = 0; r < ranks_; ++r)
        copy(out + offset(r), in + static_cast<std::size_t>(r) * call_.count * size_, count_ * size_, stream);
    } else if (call_.collective == Collective::allgather) {
      copy(out, in, block(rank_) * size_, stream);
    } else if (call_.collective != Collective::broadcast || rank_ == call_.root) {
      copy(out, in, count_ * size_, stream);
    }
  }

  void reduce(std::span<const std::byte* const> sent, std::byte* out, Stream stream) override {
    // This also adds the padding at the end of the part, which nobody reads.
    if (bytes(rank_) > 0) add(sent, out, bytes(rank_) / size_, stream);
  }

  void unpack(const std::byte* all, Stream stream) override {
    if (ranks_ == 1) return copy_alone(stream);
    auto* const out = static_cast<std::byte*>(call_.output) + first_ * size_;
    if (one_step_) {
      std::vector<const std::byte*> contributions;
      for (Rank r = 0; r < ranks_; ++r) contributions.push_back(all + offset(r));
      return add_to_output(contributions, out, stream);
    }
    const schedule::CollectiveProperties& what = schedule::properties_of(call_.collective);
    if (!what.output_by_rank) {
      // The root of a reduce gets the result. The root of a broadcast has it already.
      if (!what.rooted || (rank_ == call_.root) == what.reduces)
        copy(out, all + offset(what.input_by_rank ? rank_ : 0), count_ * size_, stream);
      return;
    }
    for (Rank r = 0; r < ranks_; ++r)
      copy(out + call_.block_start(r) * size_, all + offset(r), block(r) * size_, stream);
  }

  std::unique_ptr<Exchange> next() override {
    if (first_ + count_ == longest_) return nullptr;
    return std::make_unique<DenseExchange>(api_, call_, counts_, rank_, ranks_, first_ + count_);
  }

 private:
  /// Only an exchange of one step runs a kernel on the buffers of the caller. The others copy them.
  bool adds_in_scratch() const {
    return one_step_ && schedule::is_reduction(call_.collective) &&
           !(is_aligned(call_.input, size_) && is_aligned(call_.output, size_));
  }

  void add_to_output(std::span<const std::byte* const> contributions, void* output, Stream stream) const {
    if (!adds_in_scratch()) return add(contributions, output, count_, stream);
    add(contributions, scratch_, count_, stream);
    copy(output, scratch_, count_ * size_, stream);
  }

  /// Returns how many elements of the piece belong to a rank. With counts, some blocks end before others.
  std::size_t block(Rank rank) const {
    const std::size_t whole = call_.block_count(rank);
    return std::min(count_, whole - std::min(whole, first_));
  }

  void add(std::span<const std::byte* const> contributions, void* target, std::size_t count,
           Stream stream) const {
    const std::uint64_t contributors =
        call_.contributors != 0 ? call_.contributors : static_cast<std::uint64_t>(ranks_);
    const std::uint64_t divisor = call_.op == Op::average && contributors > 1 ? contributors : 0;
    api_.kernels().reduce_many({.op = call_.op, .type = call_.type, .divisor = divisor},
                               messages_of(contributions), target, count, stream);
  }

  /// Carries out the call of a single rank.
  void copy_alone(Stream stream) const {
    const auto* in = static_cast<const std::byte*>(call_.input);
    if (!schedule::is_reduction(call_.collective)) {
      if (call_.input != call_.output) copy(call_.output, in, count_ * size_, stream);
      return;
    }
    if (adds_in_scratch()) {
      copy(scratch_, in, count_ * size_, stream);
      in = scratch_;
    }
    add_to_output(std::span(&in, 1), call_.output, stream);
  }

  void copy(void* to, const void* from, std::size_t bytes, Stream stream) const {
    if (bytes > 0) api_.copy(to, from, bytes, stream);
  }

  DeviceApi& api_;
  collectives::Call call_;
  Counts counts_;  ///< the counts of the call
  Rank rank_;
  Rank ranks_;
  std::size_t size_;     ///< bytes of an element
  std::size_t first_;    ///< element of a block that the piece begins with
  std::size_t longest_;  ///< elements of the longest block
  std::size_t count_;    ///< elements of a block in the piece
  bool one_step_;        ///< whether every rank adds all contributions
  std::byte* scratch_ = nullptr;
};

}  // namespace

std::unique_ptr<Exchange> make_dense_exchange(DeviceApi& api, const collectives::Call& call, Rank rank,
                                              Rank ranks) {
  return std::make_unique<DenseExchange>(api, call, rank, ranks);
}

}  // namespace tutti::cuda
