// Reduce by reduce-scatter and gather. Each rank but the root owns one block. It receives the contributions
// of all ranks to that block, adds them in canonical order, and sends the sum to the root. So no rank sends
// or receives more than the buffer, whereas the root of a binomial tree receives log2 p times that. It takes
// two rounds with p - 1 messages each, and suits long messages among few ranks.
//
// clang-format off
// Worked out (reduce reduce_scatter_gather, 3 ranks; tutti explain reads it back):
//   round  rank 0       rank 1                  rank 2
//       0  >1[0] >2[1]  >2[1] ~0[0] ~2[0] =[0]  ~1[1] >1[0] ~0[1] =[1]
//       1  <1[0] <2[1]  >0[0]                   >0[1]
// clang-format on
#include "schedule/algorithms/algorithms.hpp"

namespace tutti::schedule::algorithm {
namespace {

std::uint32_t rounds(Shape shape, std::uint32_t) {
  return shape.ranks > 1 ? 2 : 0;
}

void emit(Shape shape, std::uint32_t, std::uint32_t round, StepList& steps) {
  if (shape.rank == shape.root) {
    for (Rank i = 0; i + 1 < shape.ranks; ++i)
      steps.add(round == 0 ? StepKind::send : StepKind::recv, non_root(shape, i), block_of(i));
    return;
  }
  const Block own_block = block_of(index_among_non_roots(shape));
  if (round == 1) return steps.send(shape.root, own_block);
  // Each rank starts with its right neighbor, so that not all send to the same one.
  for (Rank distance = 1; distance < shape.ranks; ++distance) {
    Shape to = shape;
    to.rank = shifted_rank(shape, shape.rank, distance);
    if (to.rank != shape.root) steps.send(to.rank, block_of(index_among_non_roots(to)));
    steps.recv_apart(shifted_rank(shape, shape.rank, -distance), own_block);
  }
  steps.reduce_apart(own_block);
}

}  // namespace

const Algorithm reduce_scatter_gather_reduce{
    Collective::reduce,
    "reduce_scatter_gather",
    "Rabenseifner 2004, Optimization of collective reduction operations; here the root owns no block",
    rounds,
    emit,
    block_per_non_root};

}  // namespace tutti::schedule::algorithm
