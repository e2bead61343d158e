#pragma once

#include <span>

#include "methods/policies/policy.hpp"
#include "tutti/codec.hpp"

namespace tutti::methods {

/// The memory of the engine on one rank, in bytes for each trained parameter. It is on the GPU if the method
/// runs there, but saved states and snapshots are always in host memory. The program's weights, gradients and
/// optimizer are not included.
struct EngineMemory {
  double training = 0;  ///< with an exchange in flight
  double peak = 0;      ///< during an evaluation, a checkpoint or a newcomer's download
  double snapshot = 0;  ///< the global model and the outer momentum, which a newcomer downloads
  double least = 0;     ///< a lower bound: the arrays that stay between exchanges
};

/// Estimates the memory of the phase that needs most; for `auto`, of its largest plan. `codec` may be null.
/// `weight_bytes` is the size of an element of the program's tensors, such as 2 for bf16. Of a codec's state,
/// only the residuals count.
EngineMemory memory_per_parameter(std::span<const Phase> phases, const Codec* codec, Rank replicas,
                                  double weight_bytes = sizeof(float));

}  // namespace tutti::methods
