#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/call.hpp"
#include "collectives/p2p/geometry.hpp"
#include "collectives/workspace_pool.hpp"
#include "schedule/schedule.hpp"

/// The terms of this header: A schedule divides a buffer into numbered blocks, and sends, receives and adds
/// these. A long buffer is first cut into segments, and the schedule is executed once for each. A channel is
/// an independent sequence of steps, such as one of two trees. The signature describes the call (collective,
/// type, op and count), so that ranks notice different calls.
///
/// An algorithm may keep received contributions apart, in scratch memory, to add all of them at once later.
namespace tutti::collectives {

/// The buffer that a block is in. `partial` is memory of the workspace. It holds one segment in the
/// accumulator type.
enum class BufferKind : std::uint8_t { input, output, partial };

/// The value of a block: none, an input to which nothing was added, a partial sum in the accumulator type, or
/// a final result in the element type.
enum class BlockState : std::uint8_t { absent, input, partial, final };

/// A range of blocks that a step treats alike: all have the same state and buffers.
struct BlockRun {
  schedule::Block blocks;
  BlockState state = BlockState::absent;  ///< before the step
  BufferKind from = BufferKind::input;    ///< buffer before the step
  bool becomes_final = false;             ///< whether the step produces the result; otherwise a partial sum
  BufferKind to = BufferKind::output;     ///< buffer after the step
};

/// A compiled step: one message of this rank, or one reduction of contributions that were kept
/// apart. It contains every decision that is the same for all segments.
struct PlanStep {
  schedule::StepKind kind = schedule::StepKind::send;
  DType message_type = DType::f32;  ///< type of the message
  bool staged = false;              ///< is sent from or received into scratch memory, not the buffer itself
  bool after_sends = false;         ///< must wait for sends of the round that read the same blocks
  bool sends_result = false;        ///< divides and rounds complete sums for the root of a reduce
  bool opening = false;  ///< the first message to or from this peer in the channel; carries the signature
  Rank peer = -1;
  schedule::Block blocks;
  std::uint32_t first_run = 0;     ///< index of its first BlockRun in those of the plan
  std::uint32_t run_count = 0;     ///< number of its block runs
  std::size_t scratch_offset = 0;  ///< byte offset in the scratch memory of the channel
};

/// The steps of a round, as indices into the steps of the plan. Receives are first, then sends, and then
/// reductions of contributions that were kept apart.
struct Round {
  std::uint32_t receives_begin = 0;
  std::uint32_t sends_begin = 0;
  std::uint32_t reductions_begin = 0;
  std::uint32_t end = 0;
};

/// The compiled steps of one channel.
struct Channel {
  std::vector<Round> rounds;
  std::size_t scratch_bytes = 0;  ///< scratch memory that one segment needs
  std::uint32_t max_steps = 0;    ///< largest number of steps in a round
};

/// A schedule compiled for one rank, count, element type and op. Executing it needs no allocation and no
/// virtual call for each step. A plan is immutable, so several operations may use it at once.
///
/// The plan also decides where values are rounded. Partial sums keep the accumulator type, in memory and in
/// messages; the last addition rounds to the element type.
class Plan : private base::NonCopyable {
 public:
  /// Segments have at most `segment_bytes` bytes; see Geometry. `in_flight` of them are processed at the same
  /// time. Throws Error if the schedule violates the rules in schedule.hpp.
  Plan(const schedule::Schedule& schedule, const Call& call, Rank rank, std::uint64_t segment_bytes,
       std::uint32_t in_flight);

  const Geometry& geometry() const { return geometry_; }

  /// The largest number of segments that are processed at the same time.
  std::uint32_t in_flight() const { return in_flight_; }

  /// The number of ranks to which this one sends.
  std::uint32_t receivers() const { return receivers_; }

  std::span<const Channel> channels() const { return channels_; }

  std::span<const PlanStep> steps(const Round& round) const {
    return std::span(steps_).subspan(round.receives_begin, round.end - round.receives_begin);
  }

  std::span<const BlockRun> runs(const PlanStep& step) const {
    return std::span(runs_).subspan(step.first_run, step.run_count);
  }

  /// Blocks of the result that are copied from the input, since no step writes them. With a single rank,
  /// these are all blocks.
  std::span<const BlockRun> copied_blocks() const { return copied_blocks_; }

  /// Element type of the call.
  DType type() const { return type_; }

  /// Type of the output: that of partial sums with Call::partial_output, and otherwise type().
  DType output_type() const { return output_type_; }

  /// Type of partial sums.
  DType accumulator_type() const { return accumulator_type_; }

  /// Type of contributions to which nothing was added yet.
  DType contribution_type() const { return contributes_accumulator_type_ ? accumulator_type_ : type_; }

  /// Whether contributions have the accumulator type, because they are scaled or the input has it.
  bool contributes_accumulator_type() const { return contributes_accumulator_type_; }

  /// Whether the input has the accumulator type; see Call::partial_input.
  bool wide_input() const { return wide_input_; }

  double prescale() const { return prescale_; }

  Op op() const { return op_; }

  Rank ranks() const { return ranks_; }

  Rank rank() const { return rank_; }

  schedule::Collective collective() const { return collective_; }

  /// The number that the last addition divides by: the contributors of an average. If 0, it does not divide.
  std::uint64_t divisor() const { return divisor_; }

  /// Takes the memory for one segment from `pool`, and divides it among the channels.
  std::unique_ptr<Workspace> take_workspace(WorkspacePool& pool) const;

 private:
  friend class PlanCompiler;

  schedule::Collective collective_;
  Op op_;
  DType type_;
  DType accumulator_type_;
  DType output_type_;
  bool wide_input_;
  bool contributes_accumulator_type_;
  double prescale_;
  std::uint64_t divisor_;
  Rank ranks_;
  Rank rank_;
  Geometry geometry_;
  std::uint32_t in_flight_;
  std::uint32_t receivers_ = 0;
  std::vector<Channel> channels_;
  std::vector<PlanStep> steps_;
  std::vector<BlockRun> runs_;
  std::vector<BlockRun> copied_blocks_;
  bool needs_partial_ = false;
};

}  // namespace tutti::collectives
