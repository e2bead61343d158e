#include "collectives/p2p/plan.hpp"

#include <algorithm>
#include <iterator>
#include <map>
#include <set>
#include <utility>

#include "base/error.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives {

using schedule::Block;
using schedule::Collective;
using schedule::Step;
using schedule::StepKind;

namespace {

constexpr std::size_t align_up(std::size_t bytes) {
  return (bytes + 63) / 64 * 64;
}

bool is_receive(StepKind kind) {
  return kind == StepKind::recv || kind == StepKind::recv_reduce || kind == StepKind::recv_apart;
}

/// Calls visit(round, steps) for all rounds of a rank in one channel.
template <class Visit>
void walk(const schedule::Schedule& schedule, Rank rank, std::uint32_t channel, schedule::StepList& step_list,
          const Visit& visit) {
  for (std::uint32_t round = 0; round < schedule.rounds(rank, channel); ++round) {
    schedule.emit(rank, channel, round, step_list);
    visit(round, step_list.steps());
  }
}

/// For each message that `peer` sends to `rank` in a channel, says whether it contains only inputs to which
/// nothing was added yet. The type of the message depends on this. If `by_block` is true, each block is a
/// message of its own.
std::vector<bool> untouched_messages(const schedule::Schedule& schedule, Rank peer, Rank rank,
                                     std::uint32_t channel, bool by_block) {
  std::vector<bool> touched(schedule.blocks(), false);
  std::vector<bool> untouched;
  schedule::StepList step_list;
  walk(schedule, peer, channel, step_list, [&](std::uint32_t, std::span<const Step> steps) {
    for (const Step& step : steps) {
      if (step.kind != StepKind::send || step.peer != rank) continue;
      bool clean = true;
      for (std::uint32_t b = step.blocks.first; b < step.blocks.last; ++b) {
        if (by_block) untouched.push_back(!touched[b]);
        clean = clean && !touched[b];
      }
      if (!by_block) untouched.push_back(clean);
    }
    for (const Step& step : steps) {
      if (step.kind == StepKind::send || step.kind == StepKind::recv_apart) continue;
      for (std::uint32_t b = step.blocks.first; b < step.blocks.last; ++b) touched[b] = true;
    }
  });
  return untouched;
}

}  // namespace

/// Follows the steps of this rank once and keeps the state and buffer of each block. From these it derives
/// the type, buffers and scratch memory of each step.
class PlanCompiler {
 public:
  PlanCompiler(Plan& plan, const schedule::Schedule& schedule, const Call& call)
      : plan_(plan),
        schedule_(schedule),
        root_(call.root),
        in_place_(call.in_place(plan.rank_)),
        blocks_(schedule.blocks()),
        last_write_(schedule.blocks(), 0) {}

  void compile() {
    start_states();
    find_last_writes();
    std::uint32_t step_number = 0;
    for (std::uint32_t channel = 0; channel < schedule_.channels(); ++channel) {
      plan_.channels_.emplace_back();
      channel_ = channel;
      apart_offsets_.clear();
      apart_bytes_ = 0;
      receive_counts_.clear();
      opened_.clear();
      std::size_t max_round_scratch = 0;
      walk(schedule_, plan_.rank_, channel, step_list_, [&](std::uint32_t, std::span<const Step> steps) {
        round_scratch_ = 0;
        add_round(steps, step_number);
        step_number += static_cast<std::uint32_t>(steps.size());
        max_round_scratch = std::max(max_round_scratch, round_scratch_);
      });
      finish_channel(max_round_scratch);
    }
    find_copied_blocks();
  }

 private:
  struct BlockContent {
    BlockState state = BlockState::absent;
    BufferKind buffer = BufferKind::input;
    friend bool operator==(const BlockContent&, const BlockContent&) = default;
  };

  void start_states() {
    for (std::uint32_t b = 0; b < blocks_.size(); ++b) {
      BlockContent& block = blocks_[b];
      if (!schedule::has_input(plan_.collective_, plan_.rank_, root_, b)) continue;
      if (schedule::is_reduction(plan_.collective_) || plan_.collective_ == Collective::alltoall) {
        block = {BlockState::input,
                 plan_.contributes_accumulator_type_ ? use(BufferKind::partial) : BufferKind::input};
      } else {
        block = {BlockState::final, BufferKind::output};  // each segment starts by copying it there
      }
    }
  }

  /// Finds the last step that writes each block. If the block belongs to the result, that step makes it
  /// final.
  void find_last_writes() {
    std::uint32_t number = 0;
    for (std::uint32_t channel = 0; channel < schedule_.channels(); ++channel) {
      walk(schedule_, plan_.rank_, channel, step_list_, [&](std::uint32_t, std::span<const Step> steps) {
        for (const Step& step : steps) {
          if (step.kind != StepKind::send && step.kind != StepKind::recv_apart) {
            for (std::uint32_t b = step.blocks.first; b < step.blocks.last; ++b) last_write_[b] = number;
          }
          ++number;
        }
      });
    }
  }

  void add_round(std::span<const Step> steps, std::uint32_t first_number) {
    Round round{.receives_begin = static_cast<std::uint32_t>(plan_.steps_.size())};
    const std::vector<BlockContent> before = blocks_;
    for_kind(steps, is_receive,
             [&](const Step& step, std::uint32_t i) { add_receive(step, first_number + i, before); });
    round.sends_begin = static_cast<std::uint32_t>(plan_.steps_.size());
    for_kind(
        steps, [](StepKind kind) { return kind == StepKind::send; },
        [&](const Step& step, std::uint32_t) { add_send(step, before); });
    round.reductions_begin = static_cast<std::uint32_t>(plan_.steps_.size());
    for_kind(
        steps, [](StepKind kind) { return kind == StepKind::reduce_apart; },
        [&](const Step& step, std::uint32_t i) { add_reduce_apart(step, first_number + i); });
    round.end = static_cast<std::uint32_t>(plan_.steps_.size());
    mark_conflicts(round);
    Channel& channel = plan_.channels_.back();
    channel.max_steps = std::max(channel.max_steps, round.end - round.receives_begin);
    channel.rounds.push_back(round);
  }

  template <class Choose, class Add>
  static void for_kind(std::span<const Step> steps, const Choose& choose, const Add& add) {
    for (std::uint32_t i = 0; i < steps.size(); ++i) {
      if (choose(steps[i].kind)) add(steps[i], i);
    }
  }

  void add_send(const Step& step, const std::vector<BlockContent>& before) {
    const auto describe = [&](std::uint32_t b) {
      return BlockRun{{}, before[b].state, before[b].buffer, false, before[b].buffer};
    };
    if (step.joined) return join(step, describe);
    each_message(step.blocks, [&](Block blocks) {
      PlanStep compiled = start_step(step, blocks);
      cut(blocks, describe);
      finish_runs(compiled);
      const auto runs = plan_.runs(compiled);
      const BlockState state = runs.front().state;
      const bool uniform =
          std::all_of(runs.begin(), runs.end(), [&](const BlockRun& p) { return p.state == state; });
      if (std::any_of(runs.begin(), runs.end(),
                      [](const BlockRun& p) { return p.state == BlockState::absent; }))
        broken(step, "sends a block without a value");
      compiled.message_type =
          !uniform || state == BlockState::partial ? plan_.accumulator_type_ : type_of(state);
      compiled.sends_result = is_result_for_root(step);
      if (compiled.sends_result) compiled.message_type = plan_.output_type_;
      compiled.staged = compiled.sends_result || runs.size() > 1 || type_of(state) != compiled.message_type;
      if (compiled.staged) compiled.scratch_offset = take_scratch(blocks, compiled.message_type);
      plan_.steps_.push_back(compiled);
    });
  }

  /// Whether the root of a reduce takes a message as its result. The sender has no output, so its sums are
  /// not divided and rounded yet; see add_sum_runs().
  bool is_result_for_root(const Step& send) const {
    if (plan_.collective_ != Collective::reduce || send.peer != root_) return false;
    const auto takes_message = [&](const Step& step) {
      return step.kind == StepKind::recv && step.peer == plan_.rank_ &&
             step.blocks.first == send.blocks.first;
    };
    bool is_result = false;
    schedule::StepList of_root;
    walk(schedule_, root_, channel_, of_root, [&](std::uint32_t, std::span<const Step> steps) {
      is_result = is_result || std::ranges::any_of(steps, takes_message);
    });
    return is_result;
  }

  void add_receive(const Step& step, std::uint32_t number, const std::vector<BlockContent>& before) {
    const auto describe = [&](std::uint32_t b) {
      if (!schedule::has_output(plan_.collective_, plan_.rank_, root_, b))
        broken(step, "receives a final value that does not belong to its output");
      blocks_[b] = {BlockState::final, BufferKind::output};
      return BlockRun{{}, BlockState::final, BufferKind::output, true, BufferKind::output};
    };
    if (step.joined) return join(step, describe);
    each_message(step.blocks, [&](Block blocks) {
      PlanStep compiled = start_step(step, blocks);
      const bool untouched = peer_sends_contribution(step);
      if (step.kind == StepKind::recv_apart) {
        compiled.message_type = plan_.contribution_type();
        compiled.staged = true;
        compiled.scratch_offset = offset_apart(blocks, step.peer);
      } else if (step.kind == StepKind::recv_reduce) {
        compiled.message_type = untouched ? plan_.contribution_type() : plan_.accumulator_type_;
        compiled.staged = true;
        compiled.scratch_offset = take_scratch(blocks, compiled.message_type);
        add_sum_runs(step, compiled, blocks, number, before);
      } else {
        compiled.message_type = plan_.output_type_;
        cut(blocks, describe);
        finish_runs(compiled);
      }
      plan_.steps_.push_back(compiled);
    });
  }

  /// Adds blocks to the last message, which then uses scratch memory.
  template <class Describe>
  void join(const Step& step, const Describe& describe) {
    if (schedule::is_reduction(plan_.collective_)) broken(step, "joins messages of a reduction");
    PlanStep& message = plan_.steps_.back();
    cut(step.blocks, describe);
    finish_runs(message);
    if (!message.staged) message.scratch_offset = round_scratch_;
    message.staged = true;
    std::size_t elements = 0;
    for (const BlockRun& run : plan_.runs(message)) elements += plan_.geometry_.max_elements(run.blocks);
    round_scratch_ = message.scratch_offset + align_up(elements * size_of(message.message_type));
  }

  void add_reduce_apart(const Step& step, std::uint32_t number) {
    each_message(step.blocks, [&](Block blocks) {
      PlanStep compiled = start_step(step, blocks);
      const auto area = apart_offsets_.find({blocks.first, blocks.last});
      if (area == apart_offsets_.end()) {
        if (plan_.ranks_ > 1) broken(step, "adds inputs that were not received");
      } else {
        compiled.scratch_offset = area->second;
      }
      compiled.message_type = plan_.contribution_type();
      add_sum_runs(step, compiled, blocks, number, blocks_);
      const auto runs = plan_.runs(compiled);
      if (runs.size() != 1 || runs.front().state != BlockState::input)
        broken(step, "adds all inputs to blocks to which something was already added");
      plan_.steps_.push_back(compiled);
    });
  }

  /// Creates the runs of a step that adds to blocks. Only final sums are written to the output. They contain
  /// contributions of all ranks, so all ranks have called the same operation. Until then, the output keeps
  /// its content, which the program has after a MismatchError.
  void add_sum_runs(const Step& step, PlanStep& compiled, Block blocks, std::uint32_t number,
                    const std::vector<BlockContent>& before) {
    cut(blocks, [&](std::uint32_t b) {
      const BlockContent old = before[b];
      if (old.state != BlockState::input && old.state != BlockState::partial)
        broken(step, "adds to a block without a contribution");
      const bool holds = schedule::has_output(plan_.collective_, plan_.rank_, root_, b);
      const bool final = holds && last_write_[b] == number;
      const BufferKind to = final ? BufferKind::output : use(BufferKind::partial);
      blocks_[b] = {final ? BlockState::final : BlockState::partial, to};
      return BlockRun{{}, old.state, old.buffer, final, to};
    });
    finish_runs(compiled);
  }

  /// Handles receives into blocks that are sent in the same round. Such a message is received into scratch
  /// memory and applied when the sends are complete.
  void mark_conflicts(const Round& round) {
    for (std::uint32_t r = round.receives_begin; r < round.end; ++r) {
      PlanStep& write = plan_.steps_[r];
      if (write.kind == StepKind::send || write.kind == StepKind::recv_apart) continue;
      for (std::uint32_t s = round.sends_begin; s < round.reductions_begin; ++s) {
        const PlanStep& send = plan_.steps_[s];
        // Staged sends were copied before any receive is posted, so they do not conflict.
        if (!send.staged && overlaps(send, write)) write.after_sends = true;
      }
      if (write.kind == StepKind::recv && write.after_sends && !write.staged) {
        write.staged = true;
        write.scratch_offset = take_scratch(write.blocks, write.message_type);
      }
    }
  }

  bool overlaps(const PlanStep& send, const PlanStep& write) const {
    for (const BlockRun& from : plan_.runs(send)) {
      for (const BlockRun& to : plan_.runs(write)) {
        const bool same_memory = from.from == to.to || (in_place_ && from.from != BufferKind::partial &&
                                                        to.to != BufferKind::partial);
        if (same_memory && from.blocks.first < to.blocks.last && to.blocks.first < from.blocks.last)
          return true;
      }
    }
    return false;
  }

  PlanStep start_step(const Step& step, Block blocks) {
    const bool message = step.kind != StepKind::reduce_apart;
    return {.kind = step.kind,
            .opening = message && opened_.emplace(step.peer, step.kind == StepKind::send).second,
            .peer = step.peer,
            .blocks = blocks,
            .first_run = static_cast<std::uint32_t>(plan_.runs_.size())};
  }

  void finish_runs(PlanStep& compiled) const {
    compiled.run_count = static_cast<std::uint32_t>(plan_.runs_.size()) - compiled.first_run;
  }

  /// Divides blocks into runs for which `describe` returns the same values.
  template <class Describe>
  void cut(Block blocks, const Describe& describe) {
    const std::size_t start = plan_.runs_.size();
    const bool contiguous = plan_.geometry_.blocks_are_contiguous();
    for (std::uint32_t b = blocks.first; b < blocks.last; ++b) {
      BlockRun run = describe(b);
      run.blocks = {b, b + 1};
      if (plan_.runs_.size() > start && contiguous && continues(plan_.runs_.back(), run)) {
        plan_.runs_.back().blocks.last = b + 1;
      } else {
        plan_.runs_.push_back(run);
      }
    }
  }

  static bool continues(const BlockRun& a, const BlockRun& b) {
    return a.state == b.state && a.from == b.from && a.becomes_final == b.becomes_final && a.to == b.to;
  }

  /// Calls add() once for all blocks, or once for each block if they are not contiguous in memory.
  template <class Add>
  void each_message(Block blocks, const Add& add) {
    if (plan_.geometry_.blocks_are_contiguous()) {
      add(blocks);
      return;
    }
    for (std::uint32_t b = blocks.first; b < blocks.last; ++b) add(Block{b, b + 1});
  }

  /// Whether the peer sends inputs to which it added nothing. Only then the message can have the element
  /// type.
  bool peer_sends_contribution(const Step& step) {
    const std::size_t n = receive_counts_[step.peer]++;
    if (step.kind != StepKind::recv_reduce || plan_.contribution_type() == plan_.accumulator_type_)
      return true;
    auto& messages = peers_[{step.peer, channel_}];
    if (messages.empty())
      messages = untouched_messages(schedule_, step.peer, plan_.rank_, channel_,
                                    !plan_.geometry_.blocks_are_contiguous());
    if (n >= messages.size()) broken(step, "receives more messages than the peer sends");
    return messages[n];
  }

  DType type_of(BlockState state) const {
    if (state == BlockState::input) return plan_.contribution_type();
    return state == BlockState::final ? plan_.output_type_ : plan_.accumulator_type_;
  }

  BufferKind use(BufferKind buffer) {
    if (buffer == BufferKind::partial) plan_.needs_partial_ = true;
    return buffer;
  }

  std::size_t take_scratch(Block blocks, DType type) {
    const std::size_t offset = round_scratch_;
    round_scratch_ += align_up(plan_.geometry_.max_elements(blocks) * size_of(type));
    return offset;
  }

  /// Scratch offset of an input that is kept apart. It must survive later rounds, so finish_channel() places
  /// these inputs behind the scratch memory that rounds share.
  std::size_t offset_apart(Block blocks, Rank peer) {
    const std::size_t bytes =
        align_up(plan_.geometry_.max_elements(blocks) * size_of(plan_.contribution_type()));
    const auto [area, fresh] = apart_offsets_.try_emplace({blocks.first, blocks.last}, apart_bytes_);
    if (fresh) apart_bytes_ += bytes * static_cast<std::size_t>(plan_.ranks_);
    return area->second + bytes * static_cast<std::size_t>(peer);
  }

  void finish_channel(std::size_t round_scratch) {
    Channel& channel = plan_.channels_.back();
    for (const Round& round : channel.rounds) {
      for (std::uint32_t m = round.receives_begin; m < round.end; ++m) {
        PlanStep& compiled = plan_.steps_[m];
        if (compiled.kind == StepKind::recv_apart || compiled.kind == StepKind::reduce_apart)
          compiled.scratch_offset += round_scratch;
      }
    }
    channel.scratch_bytes = round_scratch + apart_bytes_;
  }

  void find_copied_blocks() {
    const auto untouched = [&](std::uint32_t b) {
      return blocks_[b].state == BlockState::input &&
             schedule::has_output(plan_.collective_, plan_.rank_, root_, b);
    };
    for (std::uint32_t b = 0; b < blocks_.size(); ++b) {
      if (untouched(b))
        plan_.copied_blocks_.push_back(
            {{b, b + 1}, BlockState::input, blocks_[b].buffer, true, BufferKind::output});
    }
  }

  [[noreturn]] void broken(const Step& step, std::string_view what) const {
    base::fail<Error>("invalid schedule for {} ranks: rank {} channel {}: {} of blocks [{}, {}) {}",
                      plan_.ranks_, plan_.rank_, channel_, schedule::name_of(step.kind), step.blocks.first,
                      step.blocks.last, what);
  }

  Plan& plan_;
  const schedule::Schedule& schedule_;
  Rank root_;
  bool in_place_;
  std::uint32_t channel_ = 0;
  schedule::StepList step_list_;
  std::vector<BlockContent> blocks_;
  std::vector<std::uint32_t> last_write_;
  std::size_t round_scratch_ = 0;
  std::size_t apart_bytes_ = 0;
  std::map<std::pair<std::uint32_t, std::uint32_t>, std::size_t> apart_offsets_;
  std::map<Rank, std::size_t> receive_counts_;
  std::set<std::pair<Rank, bool>> opened_;
  std::map<std::pair<Rank, std::uint32_t>, std::vector<bool>> peers_;
};

Plan::Plan(const schedule::Schedule& schedule, const Call& call, Rank rank, std::uint64_t segment_bytes,
           std::uint32_t in_flight)
    : collective_(call.collective),
      op_(call.op),
      type_(call.type),
      accumulator_type_(schedule::is_reduction(call.collective) ? simd::accumulator(call.type, call.op)
                                                                : call.type),
      output_type_(call.output_type()),
      wide_input_(call.partial_input),
      contributes_accumulator_type_(call.prescale != 1.0 || call.partial_input),
      prescale_(call.prescale),
      divisor_(call.divisor(call.contributors != 0 ? call.contributors
                                                   : static_cast<std::uint64_t>(schedule.ranks()))),
      ranks_(schedule.ranks()),
      rank_(rank),
      geometry_(call, schedule.ranks(), rank, schedule.blocks(), segment_bytes),
      in_flight_(in_flight) {
  PlanCompiler(*this, schedule, call).compile();
  std::set<Rank> receivers;
  for (const PlanStep& step : steps_) {
    if (step.kind == StepKind::send) receivers.insert(step.peer);
  }
  receivers_ = static_cast<std::uint32_t>(receivers.size());
}

std::unique_ptr<Workspace> Plan::take_workspace(WorkspacePool& pool) const {
  const std::size_t partial_bytes =
      needs_partial_ ? align_up(geometry_.segment_elements() * size_of(accumulator_type_)) : 0;
  std::size_t bytes = partial_bytes;
  for (const Channel& channel : channels_) bytes += channel.scratch_bytes;
  std::unique_ptr<Workspace> workspace = pool.take(bytes);
  workspace->channels.resize(channels_.size());
  std::byte* scratch = workspace->memory.data() + partial_bytes;
  for (std::size_t i = 0; i < channels_.size(); ++i) {
    workspace->channels[i].messages.resize(channels_[i].max_steps);
    workspace->channels[i].scratch = scratch;
    scratch += channels_[i].scratch_bytes;
  }
  workspace->contributions.resize(static_cast<std::size_t>(ranks_));
  return workspace;
}

}  // namespace tutti::collectives
