// Double binary tree: each of two trees over all ranks reduces one half of the buffer to its root and
// broadcasts the result. An inner vertex of one tree is a leaf of the other, so the load is equal: each rank
// sends and receives at most about twice the buffer. Latency grows with log2 p, and segments of long messages
// are pipelined. Each tree has its own channel: in common rounds the trees would wait for each other forever.
// A rank adds its children to its own input, so the order is not canonical. All ranks still get equal bits.
//
// clang-format off
// Worked out (allreduce double_tree, 5 ranks; tutti explain reads it back):
//   channel 0
//   round  rank 0  rank 1  rank 2       rank 3  rank 4
//       0  +4[0]           +1[0]                +2[0]
//       1                  +3[0]
//       2          >2[0]   >4[0]        >2[0]   >0[0]
//       3          <2[0]   <4[0]        <2[0]   <0[0]
//       4  >4[0]           >1[0] >3[0]          >2[0]
//   channel 1
//   round  rank 0  rank 1  rank 2  rank 3       rank 4
//       0  +3[1]   +0[1]           +2[1]
//       1                          +4[1]
//       2  >1[1]           >3[1]   >0[1]        >3[1]
//       3  <1[1]           <3[1]   <0[1]        <3[1]
//       4  >3[1]   >0[1]           >2[1] >4[1]
// clang-format on
#include "schedule/algorithms/algorithms.hpp"

namespace tutti::schedule::algorithm {
namespace {

constexpr std::uint32_t tree_count = 2;

std::uint32_t blocks(Shape) {
  return tree_count;
}

std::uint32_t channels(Shape) {
  return tree_count;
}

std::uint32_t rounds(Shape shape, std::uint32_t) {
  return shape.ranks > 1 ? 5 : 0;
}

/// Up the tree and down again.
std::uint32_t depth(Shape shape) {
  return 2 * static_cast<std::uint32_t>(std::bit_width(static_cast<std::uint32_t>(shape.ranks - 1)));
}

/// The neighbors of a position in the tree. Position 0 is the root. Its only child is the root of an
/// in-order binary tree of the positions 1 to p - 1. The odd positions are its leaves. A missing neighbor is
/// -1.
struct TreeLinks {
  Rank parent = -1;
  std::array<Rank, 2> children{-1, -1};
};

TreeLinks links_at(std::uint32_t position, std::uint32_t p) {
  TreeLinks links;
  if (position == 0) {
    if (p > 1) links.children[0] = static_cast<Rank>(std::bit_floor(p - 1));
    return links;
  }
  const std::uint32_t level = position & (~position + 1);  // the lowest bit set
  const std::uint32_t above = (position ^ level) | (level << 1U);
  links.parent = static_cast<Rank>(above < p ? above : position ^ level);
  if (level == 1) return links;
  std::uint32_t step = level / 2;
  links.children[0] = static_cast<Rank>(position - step);
  // Positions from p on do not exist. If the root of the right subtree is one of them, the next lower root
  // that exists takes its place.
  while (step > 0 && position + step >= p) step /= 2;
  if (step > 0) links.children[1] = static_cast<Rank>(position + step);
  return links;
}

/// Converts between ranks and positions of the second tree. Ranks are reversed if p is even and shifted by
/// one if p is odd. So leaves of the first tree have even positions in the second one.
Rank swap_tree(Rank place, Rank ranks, bool to_rank) {
  if (ranks % 2 == 0) return ranks - 1 - place;
  return to_rank ? (place + 1) % ranks : (place + ranks - 1) % ranks;
}

void emit(Shape shape, std::uint32_t channel, std::uint32_t round, StepList& steps) {
  const auto rank_of = [&](Rank position) {
    if (position < 0 || channel == 0) return position;
    return swap_tree(position, shape.ranks, true);
  };
  const Rank position = channel == 0 ? shape.rank : swap_tree(shape.rank, shape.ranks, false);
  const TreeLinks links =
      links_at(static_cast<std::uint32_t>(position), static_cast<std::uint32_t>(shape.ranks));
  const Rank parent = rank_of(links.parent);
  const Block half{channel, channel + 1};
  // A round may write a block only once, so each child has its own round. A rank without this child does
  // nothing in it.
  if (round < 2) {
    const Rank child = rank_of(links.children[round]);
    if (child >= 0) steps.recv_reduce(child, half);
  } else if (round == 2) {
    if (parent >= 0) steps.send(parent, half);
  } else if (round == 3) {
    if (parent >= 0) steps.recv(parent, half);
  } else {
    for (const Rank child : links.children) {
      if (child >= 0) steps.send(rank_of(child), half);
    }
  }
}

}  // namespace

const Algorithm double_tree_allreduce{
    .collective = Collective::allreduce,
    .name = "double_tree",
    .source =
        "Sanders, Speck, Traff 2009, Two-tree algorithms for full bandwidth "
        "broadcast, reduction and scan, section 2",
    .rounds = rounds,
    .emit = emit,
    .blocks = blocks,
    .channels = channels,
    .depth = depth,
    .alias = "tree"};

}  // namespace tutti::schedule::algorithm
