#include "collectives/p2p/geometry.hpp"

#include <algorithm>

#include "base/bits.hpp"

namespace tutti::collectives {
namespace {

using schedule::Block;

/// The block of the buffer that belongs to a rank.
Block block_of(Rank rank, std::uint32_t ranks) {
  const std::uint32_t block = static_cast<std::uint32_t>(rank) % ranks;
  return {block, block + 1};
}

}  // namespace

Geometry::Geometry(const Call& call, Rank ranks, Rank rank, std::uint32_t blocks, std::uint64_t segment_bytes)
    : rank_(rank),
      blocks_(blocks),
      by_rank_(schedule::is_by_rank(call.collective)),
      rotated_(call.collective == schedule::Collective::alltoall),
      whole_input_(schedule::properties_of(call.collective).input_by_rank),
      whole_output_(schedule::properties_of(call.collective).output_by_rank),
      equal_(call.counts.empty()),
      count_(call.count) {
  const std::size_t wanted = std::max<std::size_t>(1, segment_bytes / call.element_bytes());
  if (!by_rank_) {
    segment_ = std::min(std::max<std::size_t>(count_, 1), wanted);
    // A call without elements has one empty segment: its messages compare the signatures of the ranks.
    segments_ = std::max<std::size_t>(1, base::ceil_div(count_, segment_));
    return;
  }
  starts_.push_back(0);
  std::size_t longest = 0;
  for (Rank r = 0; r < ranks; ++r) {
    const std::size_t length = call.counts.empty() ? count_ : call.counts[static_cast<std::size_t>(r)];
    starts_.push_back(starts_.back() + length);
    longest = std::max(longest, length);
  }
  // Here a message contains a part of one block. The limit applies to this part and not to the sum over all
  // blocks, because messages among many ranks would be tiny otherwise.
  segment_ = std::min(std::max<std::size_t>(longest, 1), wanted);
  segments_ = std::max<std::size_t>(1, base::ceil_div(longest, segment_));
}

/// Elements of a block if `elements` are divided equally. Large blocks are multiples of 16 elements, so that
/// no SIMD vector contains elements of two blocks.
std::size_t Geometry::even_block(std::size_t elements) const {
  // A short call has one block, and asks so often that the division would be a large part of its time.
  const std::size_t size = blocks_ == 1 ? elements : base::ceil_div(elements, blocks_);
  return size >= 1024 ? base::ceil_div(size, 16) * 16 : size;
}

/// Elements of this block that belong to the segment.
std::size_t Geometry::block_part(std::uint64_t segment, std::uint32_t block) const {
  const std::size_t length = starts_[block + 1] - starts_[block];
  const std::size_t from = std::min(length, segment * segment_);
  return std::min(length, from + segment_) - from;
}

/// Elements of several blocks that belong to the segment.
std::size_t Geometry::block_parts(std::uint64_t segment, Block blocks) const {
  if (equal_) return blocks.size() * block_part(segment, 0);
  std::size_t elements = 0;
  for (std::uint32_t block = blocks.first; block < blocks.last; ++block)
    elements += block_part(segment, block);
  return elements;
}

/// The range in a buffer that contains the blocks of all ranks.
Range Geometry::in_block_space(std::uint64_t segment, Block blocks) const {
  const std::size_t length = starts_[blocks.first + 1] - starts_[blocks.first];
  return {starts_[blocks.first] + std::min(length, segment * segment_), block_parts(segment, blocks)};
}

Range Geometry::in_segment(std::uint64_t segment, Block blocks) const {
  if (!by_rank_) {
    const std::size_t elements = std::min(segment_, count_ - segment * segment_);
    const std::size_t size = even_block(elements);
    const std::size_t from = std::min(elements, blocks.first * size);
    return {from, std::min(elements, blocks.last * size) - from};
  }
  return {block_parts(segment, {0, blocks.first}), block_parts(segment, blocks)};
}

Range Geometry::in_input(std::uint64_t segment, Block blocks) const {
  if (!by_rank_) {
    const Range range = in_segment(segment, blocks);
    return {segment * segment_ + range.offset, range.count};
  }
  if (rotated_) blocks = block_of(rank_ + static_cast<Rank>(blocks.first), blocks_);
  Range range = in_block_space(segment, blocks);
  if (!whole_input_) range.offset -= starts_[static_cast<std::size_t>(rank_)];
  return range;
}

Range Geometry::in_output(std::uint64_t segment, Block blocks) const {
  if (!by_rank_) return in_input(segment, blocks);
  if (rotated_) blocks = block_of(rank_ + static_cast<Rank>(blocks_ - blocks.first), blocks_);
  Range range = in_block_space(segment, blocks);
  if (!whole_output_) range.offset -= starts_[static_cast<std::size_t>(rank_)];
  return range;
}

std::size_t Geometry::max_elements(Block blocks) const {
  if (!by_rank_) return std::min(segment_, even_block(segment_) * blocks.size());
  return block_parts(0, blocks);
}

}  // namespace tutti::collectives
