#pragma once

#include <memory>
#include <span>

#include "compressed_allreduce/compressed_allreduce.hpp"
#include "compressed_allreduce/exchange.hpp"

namespace tutti::compressed_allreduce {

/// A compressed allreduce as one rank sees it. All kinds of Aggregation use these functions.
class CodecCall {
 public:
  CodecCall(const CompressedAllreduce& request, Rank rank, Rank ranks)
      : request_(request), rank_(rank), ranks_(ranks) {}

  Codec& codec() const { return *request_.codec; }

  std::span<const ParameterSlice> runs() const { return request_.runs; }

  const std::vector<ParameterSlice>& slice(Rank owner) const {
    return (*request_.slices)[static_cast<std::size_t>(owner)];
  }

  Rank rank() const { return rank_; }

  Rank ranks() const { return ranks_; }

  /// Describes a slice for the codec. `from` selects the random numbers; owners pass ranks().
  TensorSlice tensor_slice_of(const ParameterSlice& run, Rank from) const {
    return compressed_allreduce::tensor_slice_of(request_, run, from, ranks_);
  }

  std::span<float> values(const ParameterSlice& run) const {
    return request_.bucket.subspan(run.at, run.count);
  }

  ParameterCodecState& state(const ParameterSlice& run) const { return *request_.states[run.parameter]; }

  /// Replaces the values by an encoding of rank `from`, or adds it to them.
  void decode(const ParameterSlice& run, Rank from, std::span<const std::byte> part, bool add) const;

  /// Divides the sum by the number of ranks if the call is an average.
  void divide(const ParameterSlice& run) const;

 private:
  CompressedAllreduce request_;
  Rank rank_;
  Rank ranks_;
};

/// Creates the exchange for codecs with Aggregation::by_owner.
std::unique_ptr<Exchange> make_by_owner(const CodecCall& call);
/// Creates the exchange for codecs with Aggregation::allgather.
std::unique_ptr<Exchange> make_by_allgather(const CodecCall& call);
/// Creates the task for codecs with Aggregation::allreduce.
std::unique_ptr<collectives::Task> make_by_allreduce(const CodecCall& call,
                                                     collectives::CommunicatorState& communicator,
                                                     std::uint32_t sequence);

}  // namespace tutti::compressed_allreduce
