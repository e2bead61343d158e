#include "codecs/device_format.hpp"

#include "codecs/codec.hpp"
#include "codecs/loops/lowrank.hpp"

namespace tutti::codecs {

std::vector<DeviceArray> device_arrays(const Codec& codec, std::uint64_t size, std::uint64_t rows) {
  std::vector<DeviceArray> all{{.name = std::string(residual_name), .size = size}};
  if (const auto* const selection = device_settings<Selection>(codec)) {
    if (selection->corrects_gradients()) all.push_back({.name = std::string(momentum_name), .size = size});
    if (selection->threshold_reuses > 0) all.push_back({.name = state_name(threshold_name, 0)});
  } else if (const auto* const factors = device_settings<Factorization>(codec)) {
    const loops::LowRank shape = loops::low_rank_of(factors->rank, rows, size);
    if (shape.rank == 0) return {};
    all.push_back({.name = std::string(previous_q_name), .size = shape.rank * shape.columns});
    // P needs three fp32 elements for each of its own: it is stored in fp64 and in fp32.
    all.push_back({.name = std::string(factor_p_name), .size = 3 * shape.rank * shape.rows, .saved = false});
  } else if (!codec.has_feedback()) {
    return {};
  }
  return all;
}

}  // namespace tutti::codecs
