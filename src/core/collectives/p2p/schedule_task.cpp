#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <memory>
#include <utility>
#include <vector>

#include "collectives/call.hpp"
#include "collectives/failure_detector.hpp"
#include "collectives/p2p/plan.hpp"
#include "collectives/task_operation.hpp"
#include "simd/simd.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

using schedule::Block;
using schedule::Collective;
using schedule::StepKind;
using MessageStatus = ChannelState::Message::Status;

namespace {

constexpr std::uint64_t none = std::numeric_limits<std::uint64_t>::max();

/// Executes a plan with messages. Several segments are in flight at a time, and each of their channels
/// advances independently: a slow message delays only its own channel.
class ScheduleTask final : public Task {
 public:
  /// `call` contains the buffers. `sequence` is the number of the operation in its communicator.
  /// `workspaces` and `detector` must outlive the task.
  ScheduleTask(std::shared_ptr<const Plan> plan, WorkspacePool& workspaces, const Call& call,
               FailureDetector& detector, std::uint32_t sequence)
      : plan_(std::move(plan)),
        workspaces_(workspaces),
        input_(static_cast<const std::byte*>(call.input)),
        output_(static_cast<std::byte*>(call.output)),
        transport_(detector.transport()),
        sequence_(sequence),
        signature_(detector.calls().at(sequence)) {
    const auto window = std::min<std::uint64_t>(
        {plan_->in_flight(), plan_->geometry().segments(), transport::segment_window});
    segments_.resize(window);
    for (Segment& segment : segments_) segment.index = none;
    const std::uint64_t segments = plan_->geometry().segments();
    if (segments == 1 && !call.link_use.is_of_large_call) return;
    const transport::Flows flows = transport_.flows();
    rotation_ = flows.rotation(plan_->receivers());
    if (flows.is_total) rotation_.continue_after_earlier_calls(sequence, segments);
  }

  ~ScheduleTask() override {
    for (Segment& segment : segments_) {
      if (!segment.workspace) continue;
      if (segment.index != none) cancel_messages(segment);
      if (segment.workspace) workspaces_.give_back(std::move(segment.workspace));
    }
  }

  /// Advances all segments in flight once, and starts new ones.
  Status advance() override {
    bool progressed = start_segments();
    for (Segment& segment : segments_) {
      if (segment.index != none && advance(segment)) progressed = true;
    }
    if (progressed) start_segments();
    const bool busy =
        std::any_of(segments_.begin(), segments_.end(), [](const Segment& s) { return s.index != none; });
    if (!busy && next_segment_ == plan_->geometry().segments()) return Status::complete;
    return progressed ? Status::progressed : Status::waiting;
  }

  double fraction_done() const override {
    auto done = static_cast<double>(next_segment_);
    for (const Segment& segment : segments_) {
      if (segment.index == none || !segment.workspace) continue;
      std::size_t rounds = 0;
      std::size_t completed_rounds = 0;
      for (std::size_t s = 0; s < plan_->channels().size(); ++s) {
        rounds += plan_->channels()[s].rounds.size();
        completed_rounds += segment.workspace->channels[s].round;
      }
      done -= static_cast<double>(rounds - completed_rounds) / static_cast<double>(rounds);
    }
    return done / static_cast<double>(plan_->geometry().segments());
  }

  std::string waiting_for() const override {
    for (const Segment& segment : segments_) {
      if (segment.index == none) continue;
      for (std::size_t s = 0; s < segment.workspace->channels.size(); ++s) {
        const ChannelState& channel = segment.workspace->channels[s];
        if (!channel.posted || channel.round >= plan_->channels()[s].rounds.size()) continue;
        const auto steps = plan_->steps(plan_->channels()[s].rounds[channel.round]);
        for (std::size_t m = 0; m < steps.size(); ++m) {
          if (steps[m].kind == StepKind::reduce_apart || channel.messages[m].status != MessageStatus::open)
            continue;
          return fmt::format("waits in round {} of {} (segment {} of {}) for a {} {}", channel.round + 1,
                             plan_->channels()[s].rounds.size(), segment.index + 1,
                             plan_->geometry().segments(),
                             steps[m].kind == StepKind::send ? "send to" : "message from",
                             transport_.describe(steps[m].peer));
        }
      }
    }
    return "waits for no message";
  }

 private:
  /// A segment in flight. After it has finished, the next one reuses the object.
  struct Segment {
    std::uint64_t index = 0;  ///< number of the segment in the buffer, or `none` if the object is free
    std::uint32_t open_channels = 0;  ///< channels that are not complete
    std::unique_ptr<Workspace> workspace;
  };

  bool start_segments() {
    bool started = false;
    std::uint64_t oldest = next_segment_;
    for (const Segment& segment : segments_) oldest = std::min(oldest, segment.index);
    for (Segment& segment : segments_) {
      // Tags repeat after segment_window segments. A segment must not start while an older one uses the same
      // tags.
      const bool tags_in_use = next_segment_ - oldest >= transport::segment_window;
      if (tags_in_use || next_segment_ == plan_->geometry().segments()) break;
      if (segment.index != none) continue;
      segment.index = next_segment_++;
      start(segment);
      started = true;
    }
    return started;
  }

  void start(Segment& segment) {
    if (!segment.workspace) segment.workspace = plan_->take_workspace(workspaces_);
    if (plan_->contributes_accumulator_type()) scale_input(segment);
    if (plan_->collective() == Collective::allgather) copy_own_block(segment);
    segment.open_channels = 0;
    for (std::size_t s = 0; s < segment.workspace->channels.size(); ++s) {
      ChannelState& channel = segment.workspace->channels[s];
      channel.round = 0;
      channel.posted = false;
      if (!plan_->channels()[s].rounds.empty()) ++segment.open_channels;
    }
    if (segment.open_channels == 0) finish(segment);
  }

  /// Copies the blocks that no step has written to the output, and frees the segment.
  void finish(Segment& segment) {
    for (const BlockRun& run : plan_->copied_blocks()) {
      std::byte* to = at(segment, BufferKind::output, run.blocks);
      const std::byte* from = at(segment, run.from, run.blocks);
      if (from == to) continue;
      simd::convert(plan_->type(), plan_->op(), {to, plan_->output_type()},
                    {from, plan_->contribution_type()}, elements(segment, run.blocks));
    }
    segment.index = none;
  }

  bool advance(Segment& segment) {
    bool progressed = false;
    for (std::uint32_t s = 0; s < plan_->channels().size(); ++s) {
      if (advance(segment, s)) progressed = true;
      if (segment.index == none) break;
    }
    return progressed;
  }

  /// Advances one channel of a segment through as many rounds as possible.
  bool advance(Segment& segment, std::uint32_t s) {
    const std::vector<Round>& rounds = plan_->channels()[s].rounds;
    ChannelState& channel = segment.workspace->channels[s];
    bool progressed = false;
    while (channel.round < rounds.size()) {
      const Round& round = rounds[channel.round];
      if (!channel.posted) {
        post(segment, channel, round, s);
        progressed = true;
      }
      if (poll(segment, channel, round)) progressed = true;
      const bool complete = std::all_of(
          channel.messages.begin(),
          channel.messages.begin() + (round.reductions_begin - round.receives_begin),
          [](const ChannelState::Message& message) { return message.status == MessageStatus::done; });
      if (!complete) return progressed;
      for (std::uint32_t m = round.reductions_begin; m < round.end; ++m)
        reduce_apart(segment, channel, plan_->steps(round)[m - round.receives_begin]);
      channel.posted = false;
      ++channel.round;
      if (channel.round == rounds.size() && --segment.open_channels == 0) {
        finish(segment);
        return true;
      }
    }
    return progressed;
  }

  /// Posts the messages of a round.
  void post(Segment& segment, ChannelState& channel, const Round& round, std::uint32_t channel_index) {
    const auto steps = plan_->steps(round);
    const transport::Tag tag{sequence_, static_cast<std::uint32_t>(segment.index),
                             static_cast<std::uint8_t>(channel_index),
                             rotation_.connection_of(segment.index)};
    channel.open_sends = 0;
    const std::uint32_t messages = round.reductions_begin - round.receives_begin;
    for (std::uint32_t m = 0; m < messages; ++m) channel.messages[m].status = MessageStatus::done;
    // Sends from scratch memory first copy their blocks there. This must happen before the receives are
    // posted, since these may overwrite the blocks at once.
    for (std::uint32_t m = 0; m < messages; ++m) {
      if (steps[m].kind == StepKind::send && steps[m].staged)
        post_one(segment, channel, steps[m], channel.messages[m], tag);
    }
    for (std::uint32_t m = 0; m < messages; ++m) {
      if (steps[m].kind != StepKind::send || !steps[m].staged)
        post_one(segment, channel, steps[m], channel.messages[m], tag);
    }
    channel.posted = true;
  }

  void post_one(Segment& segment, ChannelState& channel, const PlanStep& step, ChannelState::Message& message,
                transport::Tag tag) {
    // Empty messages are omitted, except for the first one to each peer, which carries the signature.
    const std::size_t count = elements(segment, step);
    if (count == 0 && !step.opening) return;
    const transport::Signature* opening = step.opening ? &signature_ : nullptr;
    const std::size_t bytes = count * size_of(step.message_type);
    std::byte* scratch = channel.scratch + step.scratch_offset;
    if (step.kind == StepKind::send) {
      const std::byte* from = scratch;
      if (step.staged) {
        std::byte* to = scratch;
        for (const BlockRun& run : plan_->runs(step)) {
          const std::size_t n = elements(segment, run.blocks);
          simd::convert(plan_->type(), plan_->op(), {to, step.message_type},
                        {at(segment, run.from, run.blocks), type_at(run.from, run.state)}, n,
                        step.sends_result ? plan_->divisor() : 0);
          to += n * size_of(step.message_type);
        }
      } else {
        const BlockRun& run = plan_->runs(step).front();
        from = at(segment, run.from, step.blocks);
      }
      message.request = transport_.send(step.peer, tag, opening, from, bytes);
      ++channel.open_sends;
    } else {
      void* to = step.staged ? scratch : at(segment, BufferKind::output, step.blocks);
      message.request = transport_.receive(step.peer, tag, opening, to, bytes);
    }
    message.status = MessageStatus::open;
  }

  /// Tests the messages of a round and applies those that were received. Returns whether there was progress.
  bool poll(Segment& segment, ChannelState& channel, const Round& round) {
    bool progressed = false;
    bool has_open_send = false;
    const auto steps = plan_->steps(round);
    // Sends are last in the round, but are tested first, because a received message may have to wait for
    // them.
    for (std::uint32_t m = round.reductions_begin - round.receives_begin; m-- > 0;) {
      ChannelState::Message& message = channel.messages[m];
      const PlanStep& step = steps[m];
      if (message.status == MessageStatus::open) {
        // Testing costs time, and the round needs all sends, so the first incomplete send is enough to know.
        // Receives are all tested, because MPI may not transfer a message before its receive is tested.
        if (step.kind == StepKind::send && has_open_send) continue;
        if (!transport_.test(message.request)) {
          has_open_send = has_open_send || step.kind == StepKind::send;
          continue;
        }
        progressed = true;
        if (step.kind == StepKind::send) {
          --channel.open_sends;
          message.status = MessageStatus::done;
          continue;
        }
        message.status = MessageStatus::received;
      }
      const bool blocks_still_read = step.after_sends && channel.open_sends > 0;
      if (message.status == MessageStatus::received && !blocks_still_read) {
        apply_received(segment, channel, step);
        message.status = MessageStatus::done;
        progressed = true;
      }
    }
    return progressed;
  }

  /// Applies a received message to its blocks.
  void apply_received(const Segment& segment, ChannelState& channel, const PlanStep& step) {
    const std::byte* received = channel.scratch + step.scratch_offset;
    if (step.kind == StepKind::recv) {
      if (!step.staged) return;
      for (const BlockRun& run : plan_->runs(step)) {
        const std::size_t n = elements(segment, run.blocks);
        simd::copy(at(segment, BufferKind::output, run.blocks), received, n * size_of(step.message_type));
        received += n * size_of(step.message_type);
      }
      return;
    }
    if (step.kind == StepKind::recv_apart) return;
    for (const BlockRun& run : plan_->runs(step)) {
      const std::size_t n = elements(segment, run.blocks);
      const DType to = run.becomes_final ? plan_->output_type() : plan_->accumulator_type();
      simd::reduce(plan_->op(), plan_->type(), {at(segment, run.to, run.blocks), to},
                   {at(segment, run.from, run.blocks), type_at(run.from, run.state)},
                   {received, step.message_type}, n, run.becomes_final ? plan_->divisor() : 0);
      received += n * size_of(step.message_type);
    }
  }

  /// Reduces the inputs of all ranks, which were received apart, in canonical order.
  void reduce_apart(Segment& segment, ChannelState& channel, const PlanStep& step) {
    const std::size_t n = elements(segment, step.blocks);
    if (n == 0) return;
    const BlockRun& run = plan_->runs(step).front();
    const std::size_t stride =
        (plan_->geometry().max_elements(step.blocks) * size_of(step.message_type) + 63) / 64 * 64;
    auto& contributions = segment.workspace->contributions;
    for (std::size_t r = 0; r < contributions.size(); ++r)
      contributions[r] = channel.scratch + step.scratch_offset + r * stride;
    contributions[static_cast<std::size_t>(plan_->rank())] = at(segment, run.from, step.blocks);
    const DType to = run.becomes_final ? plan_->output_type() : plan_->accumulator_type();
    simd::reduce_many(plan_->op(), plan_->type(), {at(segment, run.to, step.blocks), to}, contributions,
                      step.message_type, n, run.becomes_final ? plan_->divisor() : 0);
  }

  void scale_input(Segment& segment) {
    // If a segment is a part of every block, it is not contiguous, and each block is scaled separately.
    const std::uint32_t blocks = plan_->geometry().blocks();
    const std::uint32_t step = plan_->geometry().blocks_are_contiguous() ? blocks : 1;
    for (std::uint32_t first = 0; first < blocks; first += step) {
      const Block run{first, first + step};
      const simd::Target to{at(segment, BufferKind::partial, run), plan_->accumulator_type()};
      const std::byte* const from = at(segment, BufferKind::input, run);
      if (plan_->wide_input()) {
        simd::copy(to.data, from, elements(segment, run) * size_of(to.type));
      } else {
        simd::scale(plan_->type(), plan_->op(), to, {from, plan_->type()}, elements(segment, run),
                    plan_->prescale());
      }
    }
  }

  void copy_own_block(const Segment& segment) {
    const auto own = static_cast<std::uint32_t>(plan_->rank());
    const Block block{own, own + 1};
    const std::byte* from = at(segment, BufferKind::input, block);
    std::byte* to = at(segment, BufferKind::output, block);
    if (from != to) simd::copy(to, from, elements(segment, block) * size_of(plan_->type()));
  }

  /// Cancels all messages of a segment. If MPI may still access their buffers, the transport keeps the
  /// workspace.
  void cancel_messages(Segment& segment) noexcept {
    bool all_cancelled = true;
    for (ChannelState& channel : segment.workspace->channels) {
      for (ChannelState::Message& message : channel.messages) {
        if (message.status == MessageStatus::open && !transport_.cancel(message.request))
          all_cancelled = false;
        message.status = MessageStatus::done;
      }
    }
    if (!all_cancelled) transport_.keep_alive(std::shared_ptr<Workspace>(std::move(segment.workspace)));
  }

  std::size_t elements(const Segment& segment, schedule::Block blocks) const {
    return plan_->geometry().in_segment(segment.index, blocks).count;
  }

  /// The elements of a message.
  std::size_t elements(const Segment& segment, const PlanStep& step) const {
    if (step.run_count < 2) return elements(segment, step.blocks);
    std::size_t count = 0;
    for (const BlockRun& run : plan_->runs(step)) count += elements(segment, run.blocks);
    return count;
  }

  /// The address of these blocks in one of the buffers.
  std::byte* at(const Segment& segment, BufferKind buffer, Block blocks) const {
    const Geometry& geometry = plan_->geometry();
    switch (buffer) {
      case BufferKind::input:
        // The input is only read. The cast allows one return type for all buffers.
        return const_cast<std::byte*>(input_) +
               geometry.in_input(segment.index, blocks).offset *
                   size_of(plan_->wide_input() ? plan_->accumulator_type() : plan_->type());
      case BufferKind::output:
        return output_ + geometry.in_output(segment.index, blocks).offset * size_of(plan_->output_type());
      case BufferKind::partial: break;
    }
    return segment.workspace->memory.data() +
           geometry.in_segment(segment.index, blocks).offset * size_of(plan_->accumulator_type());
  }

  DType type_at(BufferKind buffer, BlockState state) const {
    if (buffer == BufferKind::partial || state == BlockState::partial) return plan_->accumulator_type();
    return buffer == BufferKind::output ? plan_->output_type() : plan_->type();
  }

  std::shared_ptr<const Plan> plan_;
  WorkspacePool& workspaces_;
  const std::byte* input_;
  std::byte* output_;
  transport::Transport& transport_;
  std::uint32_t sequence_;
  transport::Signature signature_;
  transport::Flows::Rotation rotation_;  ///< of the segments
  std::uint64_t next_segment_ = 0;
  std::vector<Segment> segments_;
};

}  // namespace

std::unique_ptr<Task> make_schedule_task(std::shared_ptr<const Plan> plan, WorkspacePool& workspaces,
                                         const Call& call, FailureDetector& detector,
                                         std::uint32_t sequence) {
  return std::make_unique<ScheduleTask>(std::move(plan), workspaces, call, detector, sequence);
}

}  // namespace tutti::collectives
