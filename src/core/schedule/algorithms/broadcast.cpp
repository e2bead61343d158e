// Two broadcast algorithms. `binomial` sends the whole buffer along a k-nomial tree, where k is the radix. It
// takes ceil(log_k p) rounds, so it suits short messages. `scatter_allgather` sends one block to each of the
// other p - 1 ranks, which then gather all blocks without the root, by Bruck's algorithm with k - 1 peers in
// each of ceil(log_k (p - 1)) rounds. No rank sends or receives more than the buffer, so it suits long
// messages. Both number the ranks from the root; as nothing is added, this changes no order of additions.
//
// clang-format off
// Worked out (broadcast binomial, 6 ranks; tutti explain reads it back):
//   round  rank 0  rank 1  rank 2  rank 3  rank 4  rank 5
//       0  >4[0]                           <0[0]
//       1  >2[0]           <0[0]
//       2  >1[0]   <0[0]   >3[0]   <2[0]   >5[0]   <4[0]
// clang-format on
#include <utility>

#include "schedule/algorithms/algorithms.hpp"

namespace tutti::schedule::algorithm {
namespace {

constexpr std::array<std::uint32_t, 3> radices{2, 4, 8};
/// Radix 64 takes two rounds for up to 65 ranks, which suits high-latency links.
constexpr std::array<std::uint32_t, 3> allgather_radices{2, 8, 64};
constexpr std::string_view source =
    "Thakur, Rabenseifner, Gropp 2005, Optimization of collective communication, section 4.2";

std::uint32_t log_ceil(std::uint32_t p, std::uint32_t radix) {
  std::uint32_t levels = 0;
  for (std::uint64_t reach = 1; reach < p; reach *= radix) ++levels;
  return levels;
}

std::uint64_t power(std::uint64_t radix, std::uint32_t exponent) {
  std::uint64_t result = 1;
  while (exponent-- > 0) result *= radix;
  return result;
}

/// Numbers the ranks from the root on, modulo the rank count.
struct Virtual {
  Shape shape;
  std::uint64_t p;
  std::uint64_t place;  ///< position of this rank in that order; the root has 0

  explicit Virtual(Shape s)
      : shape(s),
        p(static_cast<std::uint64_t>(s.ranks)),
        place(static_cast<std::uint64_t>(shifted_rank(s, s.rank, -std::int64_t{s.root}))) {}

  Rank rank(std::uint64_t at) const { return shifted_rank(shape, shape.root, static_cast<std::int64_t>(at)); }
};

std::uint32_t tree_rounds(Shape shape, std::uint32_t) {
  return log_ceil(static_cast<std::uint32_t>(shape.ranks), shape.radix);
}

void emit_tree(Shape shape, std::uint32_t channel, std::uint32_t round, StepList& steps) {
  const Virtual me(shape);
  const std::uint64_t span = power(shape.radix, tree_rounds(shape, channel) - 1 - round);
  if (me.place % span != 0) return;
  const std::uint64_t digit = me.place / span % shape.radix;
  if (digit != 0) {
    steps.recv(me.rank(me.place - digit * span), {0, 1});
    return;
  }
  for (std::uint64_t j = 1; j < shape.radix && me.place + j * span < me.p; ++j)
    steps.send(me.rank(me.place + j * span), {0, 1});
}

std::uint32_t scatter_rounds(Shape shape, std::uint32_t) {
  const auto others = static_cast<std::uint32_t>(shape.ranks - 1);
  return shape.rank == shape.root ? std::min(others, 1U) : 1 + log_ceil(others, shape.radix);
}

void emit_scatter_allgather(Shape shape, std::uint32_t, std::uint32_t round, StepList& steps) {
  const Rank others = shape.ranks - 1;
  if (shape.rank == shape.root) {
    for (Rank i = 0; i < others; ++i) steps.send(non_root(shape, i), block_of(i));
    return;
  }
  const Rank own = index_among_non_roots(shape);
  if (round == 0) return steps.recv(shape.root, block_of(own));
  // A rank has the blocks of the next `span` ranks, and gets those of the peers that follow them.
  const auto span = static_cast<Rank>(power(shape.radix, round - 1));
  for (Rank digit = 1; std::cmp_less(digit, shape.radix) && digit * span < others; ++digit) {
    const Rank count = std::min(span, others - digit * span);
    const auto add = [&](StepKind kind, Rank peer, Rank first) {
      const auto end = static_cast<std::uint32_t>(first + count);
      const auto blocks = static_cast<std::uint32_t>(others);
      steps.add(kind, non_root(shape, peer), {static_cast<std::uint32_t>(first), std::min(end, blocks)});
      if (end > blocks) steps.add(kind, non_root(shape, peer), {0, end - blocks});
    };
    const Rank from = (own + digit * span) % others;
    add(StepKind::send, (own + others - digit * span) % others, own);
    add(StepKind::recv, from, from);
  }
}

}  // namespace

const Algorithm binomial_broadcast{.collective = Collective::broadcast,
                                   .name = "binomial",
                                   .source = source,
                                   .rounds = tree_rounds,
                                   .emit = emit_tree,
                                   .radices = radices};
const Algorithm scatter_allgather_broadcast{.collective = Collective::broadcast,
                                            .name = "scatter_allgather",
                                            .source = source,
                                            .rounds = scatter_rounds,
                                            .emit = emit_scatter_allgather,
                                            .blocks = block_per_non_root,
                                            .radices = allgather_radices};

}  // namespace tutti::schedule::algorithm
