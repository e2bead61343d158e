#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "codecs/codec.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::compressed_allreduce {

/// Records what became infinite in the last allreduce of one parameter. Only codecs with Codec::max_value()
/// need it.
struct RangeReport {
  bool infinite_result = false;    ///< whether the result is infinite or NaN; equal on all ranks
  bool infinite_gradient = false;  ///< whether this rank's gradient was, before it was encoded
  float largest = 0;  ///< the largest finite value above the maximum of the codec; 0 if there is none
};

/// The codec state of one parameter on this rank.
struct ParameterCodecState {
  explicit ParameterCodecState(std::uint64_t size) : local(size), owner(size) {}

  CodecState local;  ///< state for this rank's gradients
  CodecState owner;  ///< state for the sums of the slices that this rank owns
  RangeReport range;
  /// For gradients on a GPU, the addresses of the arrays in `local`, by name, and that of the residual in
  /// `owner`. The states above are then only copies.
  std::map<std::string, std::byte*, std::less<>> device_local;
  float* device_owner = nullptr;

  /// Returns the address of an array on the GPU. Throws std::out_of_range if the codec has no array with this
  /// name.
  template <class T = float>
  T* on_device(std::string_view name) const {
    return reinterpret_cast<T*>(device_local.at(std::string(name)));
  }
};

/// Consecutive elements of a parameter in a bucket.
struct ParameterSlice {
  std::uint32_t parameter = 0;  ///< number of the parameter
  std::uint64_t offset = 0;     ///< index of the first element within the parameter
  std::uint64_t count = 0;      ///< number of elements
  std::uint64_t size = 0;       ///< number of elements of the whole parameter
  std::size_t at = 0;           ///< index of the first element within the bucket
  std::uint64_t rows = 0;       ///< rows of the parameter if it is a matrix; otherwise 0
};

/// Divides a bucket among the ranks, and returns the slices that each of them owns. They have nearly the same
/// size and end at block boundaries.
///
/// `whole` lists the contents of the bucket: whole parameters, or parts of them that begin at a block
/// boundary.
std::vector<std::vector<ParameterSlice>> slices_of(std::span<const ParameterSlice> whole, Rank ranks,
                                                   std::size_t block);

/// Like slices_of(), but gives the ranks of each rail consecutive slices. If nodes differ in size, the ranks
/// beyond the size of the smallest get none.
std::vector<std::vector<ParameterSlice>> slices_by_rail(std::span<const ParameterSlice> whole,
                                                        const collectives::Topology& topology,
                                                        std::size_t block);

/// Sends the residuals of owners to the new owners after slices have changed. `owned_slices` lists the slices
/// that this rank now owns, in all buckets. Collective, between steps.
void hand_over(Communicator& communicator, const Codec& codec, std::span<ParameterCodecState* const> states,
               std::span<const ParameterSlice> owned_slices);

/// CompressedAllreduce::by_rails needs nodes with at most this many ranks, which one kernel adds up.
inline constexpr Rank max_ranks_of_rail_node = 64;

/// The arguments of start_coded_allreduce(), which reduces one bucket.
struct CompressedAllreduce {
  std::span<float> bucket;  ///< gradients of this rank; the result replaces them
  /// Contents of the bucket. For codecs without Aggregation::by_owner, these are whole parameters.
  std::span<const ParameterSlice> runs;
  /// The slices that each rank owns. Only codecs with Aggregation::by_owner use them.
  const std::vector<std::vector<ParameterSlice>>* slices = nullptr;
  std::span<ParameterCodecState* const> states;  ///< one for each parameter
  Codec* codec = nullptr;
  Op op = Op::average;  ///< average or sum
  std::uint64_t step = 0;
  std::uint64_t seed = 0;
  std::optional<void*> stream = {};  ///< the CUDA stream of the bucket, if it is in GPU memory
  /// On GPUs: whether each node adds up its gradients first, and only these sums are compressed, along the
  /// rails. `slices` must then be those of slices_by_rail(). Otherwise the result has the bits of the host.
  bool by_rails = false;
  /// Whether the codec state may come from other buckets or ranks than those of this request.
  bool shares_are_new = false;
};

/// Describes a slice for the codec. `rank` selects the random numbers.
///
/// Owners pass `ranks` instead of their own rank. So the result does not depend on which rank owns a slice,
/// and the bits do not depend on bucket sizes.
TensorSlice tensor_slice_of(const CompressedAllreduce& request, const ParameterSlice& run, Rank rank,
                            Rank ranks);

/// Starts an allreduce of compressed gradients. All ranks get equal bits. The Aggregation of the codec
/// selects the method:
///
/// - by_owner: Every rank encodes each slice for its owner. The owner decodes the contributions, adds them in
/// fp32 in rank order, and encodes the sum once. Every rank decodes that, also the owner, so the error does
/// not grow with the rank count. With error feedback, both encodings have a residual: p · applied + local
/// residuals + p · owner residuals = sum of gradients. This is the two-shot quantized allreduce of CGX,
/// flashinfer and torchft, with the two-level feedback of DoubleSqueeze.
/// - allgather: Every rank receives the encodings of all ranks, which may differ in length, decodes them, and
/// adds them in rank order. p · applied + local residuals = sum of gradients.
/// - allreduce: The encodings are added by an allreduce in canonical order, once for each round of the codec.
///
/// Everything that the request refers to must outlive the operation. Throws the errors of the communicator.
std::shared_ptr<collectives::AsyncOperation> start_coded_allreduce(
    collectives::CommunicatorState& communicator, const CompressedAllreduce& request);

}  // namespace tutti::compressed_allreduce
