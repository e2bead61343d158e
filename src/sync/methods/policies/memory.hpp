#pragma once

#include <span>

#include "methods/policies/policy.hpp"
#include "tutti/codec.hpp"

namespace tutti::methods {

/// The memory that the engine needs on one rank, in bytes per trained parameter. This is GPU memory if the
/// method runs on a GPU, except that saved states and snapshots are always in host memory. The program's own
/// weights, gradients and optimizer state are not included.
struct EngineMemory {
  double training = 0;  ///< with an exchange in flight
  double peak = 0;      ///< during an evaluation, a checkpoint or a newcomer's download
  double snapshot = 0;  ///< the global model and the outer momentum, which a newcomer downloads
  double least = 0;     ///< a lower bound: the arrays that stay allocated between exchanges
};

/// An exchange of deltas has two fp32 arrays: the sum, and what this rank has sent. Returns how many of them,
/// in this order, the encodings of a codec can replace; see synchronizer::DeltaBuffers. `codec` may be null.
int spared_arrays(const Codec* codec, bool is_delayed);

/// Estimates the memory of the most demanding phase, or for `auto`, of the most demanding plan. `codec` may
/// be null. `weight_bytes` is the element size of the program's tensors, such as 2 for bf16. The estimate
/// includes a codec's residuals, but no other codec state. `may_keep_encodings` says that the tensors are in
/// host memory, and that each rank encodes its own deltas.
EngineMemory memory_per_parameter(std::span<const Phase> phases, const Codec* codec, Rank replicas,
                                  double weight_bytes = sizeof(float), bool may_keep_encodings = false);

}  // namespace tutti::methods
