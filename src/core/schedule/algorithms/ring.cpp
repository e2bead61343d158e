// Ring: each rank sends to its right neighbor and receives from its left one. An allreduce is a
// reduce-scatter followed by an allgather. Both take p - 1 rounds; together each rank sends 2 (p-1)/p of the
// buffer. The sum of a block starts at a different rank for each block, so the order is not canonical with
// three or more ranks. All ranks still get equal bits.
//
// In the table, >1[0] sends block 0 to rank 1, +2[2] receives block 2 from rank 2 and adds it, and <2[0]
// receives block 0 from rank 2 and stores it.
//
// clang-format off
// Worked out (allreduce ring, 3 ranks; tutti explain reads it back):
//   round  rank 0       rank 1       rank 2
//       0  >1[0] +2[2]  >2[1] +0[0]  >0[2] +1[1]
//       1  >1[2] +2[1]  >2[0] +0[2]  >0[1] +1[0]
//       2  >1[1] <2[0]  >2[2] <0[1]  >0[0] <1[2]
//       3  >1[0] <2[2]  >2[1] <0[0]  >0[2] <1[1]
// clang-format on
#include "schedule/algorithms/algorithms.hpp"

namespace tutti::schedule::algorithm {
namespace {

std::uint32_t half_rounds(Shape shape, std::uint32_t) {
  return static_cast<std::uint32_t>(shape.ranks - 1);
}

std::uint32_t full_rounds(Shape shape, std::uint32_t channel) {
  return 2 * half_rounds(shape, channel);
}

/// In round t, rank r sends block r + first - t and receives block r + first - t - 1, modulo the rank count.
/// `receive` says whether it adds the received values or overwrites its own.
void emit_round(Shape shape, StepKind receive, std::int64_t first, std::uint32_t round, StepList& steps) {
  const std::int64_t t = round;
  steps.send(shifted_rank(shape, shape.rank, 1), block_of(shifted_rank(shape, shape.rank, first - t)));
  steps.add(receive, shifted_rank(shape, shape.rank, -1),
            block_of(shifted_rank(shape, shape.rank, first - t - 1)));
}

void emit_allreduce(Shape shape, std::uint32_t, std::uint32_t round, StepList& steps) {
  const auto half = static_cast<std::uint32_t>(shape.ranks - 1);
  if (round < half) {
    emit_round(shape, StepKind::recv_reduce, 0, round, steps);
  } else {
    emit_round(shape, StepKind::recv, 1, round - half, steps);
  }
}

// Block r must be complete on rank r. In allreduce it is complete on the rank before.
void emit_reduce_scatter(Shape shape, std::uint32_t, std::uint32_t round, StepList& steps) {
  emit_round(shape, StepKind::recv_reduce, -1, round, steps);
}

void emit_allgather(Shape shape, std::uint32_t, std::uint32_t round, StepList& steps) {
  emit_round(shape, StepKind::recv, 0, round, steps);
}

constexpr std::string_view source =
    "Patarasuk and Yuan 2009, Bandwidth optimal all-reduce algorithms, section 4";

}  // namespace

const Algorithm ring_allreduce{Collective::allreduce, "ring",         source,
                               full_rounds,           emit_allreduce, block_per_rank};
const Algorithm ring_reduce_scatter{Collective::reduce_scatter, "ring",        source, half_rounds,
                                    emit_reduce_scatter,        block_per_rank};
const Algorithm ring_allgather{Collective::allgather, "ring",         source,
                               half_rounds,           emit_allgather, block_per_rank};

}  // namespace tutti::schedule::algorithm
