#include "compressed_allreduce/compressed_allreduce.hpp"

#include <algorithm>
#include <utility>

#include "base/error.hpp"
#include "compressed_allreduce/codec_call.hpp"
#include "compressed_allreduce/device.hpp"
#include "simd/simd.hpp"

namespace tutti::compressed_allreduce {

TensorSlice tensor_slice_of(const CompressedAllreduce& request, const ParameterSlice& run, Rank rank,
                            Rank ranks) {
  return {.parameter = run.parameter,
          .offset = run.offset,
          .size = run.size,
          .rows = run.rows,
          .step = request.step,
          .seed = request.seed,
          .rank = rank,
          .ranks = ranks};
}

void CodecCall::decode(const ParameterSlice& run, Rank from, std::span<const std::byte> part,
                       bool add) const {
  if (add)
    codec().decode_add(tensor_slice_of(run, from), part, values(run));
  else
    codec().decode(tensor_slice_of(run, from), part, values(run));
}

void CodecCall::divide(const ParameterSlice& run) const {
  if (request_.op == Op::average) simd::divide(values(run), static_cast<std::uint64_t>(ranks_));
}

void hand_over(Communicator& communicator, const Codec& codec, std::span<ParameterCodecState* const> states,
               std::span<const ParameterSlice> owned_slices) {
  if (!codec.has_feedback() || codec.aggregation() != Aggregation::by_owner) return;
  for (std::size_t i = 0; i < states.size(); ++i) {
    if (states[i] == nullptr) continue;
    const std::span<float> residual = states[i]->owner.array(residual_name);
    // For each element, only one rank has a value other than 0.
    communicator.allreduce(residual, Op::sum, {.name = "owner residuals"});
    std::vector<float> kept(residual.size());
    for (const ParameterSlice& run : owned_slices) {
      if (run.parameter != i) continue;
      std::copy_n(residual.begin() + static_cast<std::ptrdiff_t>(run.offset), run.count,
                  kept.begin() + static_cast<std::ptrdiff_t>(run.offset));
    }
    std::ranges::copy(kept, residual.begin());
  }
}

std::shared_ptr<collectives::AsyncOperation> start_coded_allreduce(
    collectives::CommunicatorState& communicator, const CompressedAllreduce& request) {
  // Ranks compare the size of the bucket, and that of its encoding.
  const collectives::Call call{.collective = schedule::Collective::allreduce,
                               .input = request.bucket.data(),
                               .output = request.bucket.data(),
                               .count = request.bucket.size(),
                               .type = DType::f32,
                               .op = request.op,
                               .name = "compressed gradients",
                               .parent_signature = 1 + request.codec->max_bytes(request.bucket.size()) +
                                                   (request.by_rails ? std::uint64_t{1} << 63U : 0),
                               .stream = request.stream};
  if (request.stream) return start_on_device(communicator, call, request);
  const CodecCall codec_call(request, communicator.rank(), communicator.size());
  switch (request.codec->aggregation()) {
    case Aggregation::allreduce:
      return communicator.start(call, [&](collectives::FailureDetector&, std::uint32_t sequence) {
        return make_by_allreduce(codec_call, communicator, sequence);
      });
    case Aggregation::allgather: return start_exchange(communicator, call, make_by_allgather(codec_call));
    case Aggregation::by_owner: break;
  }
  return start_exchange(communicator, call, make_by_owner(codec_call));
}

}  // namespace tutti::compressed_allreduce
