#include <algorithm>
#include <cmath>
#include <utility>

#include "collectives/hierarchical/task.hpp"
#include "compressed_allreduce/codec_call.hpp"
#include "simd/simd.hpp"

namespace tutti::compressed_allreduce {
namespace {

using collectives::BackendContext;
using collectives::Call;
using collectives::CommunicatorState;
using collectives::Operation;

/// Sequence numbers that a codec uses on the rail: one for its task, and one per allreduce round.
std::size_t calls_on_rail(const Codec& codec) {
  return codec.aggregation() == Aggregation::allreduce ? 1 + dynamic_cast<const LinearCodec&>(codec).rounds()
                                                       : 1;
}

/// Narrows a call that describes the whole bucket to one chunk.
Call call_of_chunk(Call call) {
  call.link_use.is_of_large_call = call.count * call.element_bytes() >= collectives::large_call_bytes;
  call.count = call.chunk_count.value_or(call.count);
  call.own_algorithm = {};  // the stages use backends
  return call;
}

/// An allreduce in levels whose rails run a codec.
class CodecOnRails final : public collectives::SegmentedTask {
 public:
  CodecOnRails(const CompressedAllreduce& request, CommunicatorState& communicator, const Call& call,
               std::uint32_t sequence)
      : SegmentedTask(communicator.hierarchy(), call_of_chunk(call), sequence, request.chunk->bounds(),
                      calls_on_rail(*request.codec)),
        request_(request),
        communicator_(communicator),
        phases_(communicator.traced_group(), sequence) {}

 private:
  std::unique_ptr<Operation> start_on_rail(const Call& share, BackendContext& /*rail*/) override {
    const std::span sums(static_cast<float*>(const_cast<void*>(share.input)), share.count);
    const Scaling scaling = scaling_of(request_, topology(), rank());
    if (scaling.before != 0) simd::divide(sums, scaling.before);
    CommunicatorState& rail = communicator_.rail();
    const CodecCall call(request_, topology().first_share(rank(), top()), sums, rail.rank(), rail.size(),
                         scaling);
    return rail.make(share, [&](collectives::FailureDetector&, std::uint32_t sequence) {
      return make_codec_task(call, rail, sequence, phases_, share.program_call);
    });
  }

  /// All ranks must agree on an overflow, but only one rail has seen each encoding. So they look at the
  /// results.
  void finish(Part& /*part*/) override {
    if (std::isinf(request_.codec->max_value())) return;
    for (const ParameterSlice& run : request_.chunk->runs) {
      if (!simd::all_finite(request_.bucket.subspan(run.at, run.count)))
        request_.states[run.parameter]->range.infinite_result = true;
    }
  }

  CompressedAllreduce request_;
  CommunicatorState& communicator_;
  collectives::TracedPhases phases_;
};

/// An allreduce within each site or node. It runs the hierarchical allreduce, but skips the exchange on the
/// rails.
class SumOfTopGroup final : public collectives::SegmentedTask {
 public:
  using SegmentedTask::SegmentedTask;

 private:
  std::unique_ptr<Operation> start_on_rail(const Call& share, BackendContext& /*rail*/) override {
    simd::copy(share.output, share.input, share.count * share.element_bytes());
    return nullptr;
  }
};

}  // namespace

// The sum of a top-level group could exceed the range of fp16 although the average does not. So a factor of
// the rank count, no smaller than any top-level group, is divided out first. Codecs with error feedback are
// left alone: their residuals must keep the scale of a sum, so that a saved state fits any placement.
Scaling scaling_of(const CompressedAllreduce& request, const collectives::Topology& topology, Rank rank) {
  const std::vector<Rank>& sizes = topology.top_group_sizes;
  const double own_size = sizes[static_cast<std::size_t>(topology.top_group_of(rank))];
  if (request.op != Op::average) return {.weight = own_size};
  const auto ranks = static_cast<std::uint64_t>(topology.ranks());
  if (!codecs::has_small_range(*request.codec) || request.codec->has_feedback())
    return {.after = ranks, .weight = own_size};
  auto before = static_cast<std::uint64_t>(std::ranges::max(sizes));
  while (ranks % before != 0) ++before;
  return {before, ranks / before, own_size / static_cast<double>(before)};
}

std::unique_ptr<collectives::Task> make_task_in_levels(const CompressedAllreduce& request,
                                                       CommunicatorState& communicator, const Call& call,
                                                       std::uint32_t sequence) {
  return std::make_unique<CodecOnRails>(request, communicator, call, sequence);
}

void add_within_top_group(Communicator& communicator, std::span<float> values) {
  CommunicatorState& state = collectives::state_of(communicator);
  const Call call{
      .input = values.data(), .output = values.data(), .count = values.size(), .name = "codec state"};
  Work(state.start(call, [&](collectives::FailureDetector&, std::uint32_t sequence) {
    return std::make_unique<SumOfTopGroup>(state.hierarchy(), call, sequence);
  })).wait();
}

}  // namespace tutti::compressed_allreduce
