#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "gpu/ptx/kernel.hpp"

namespace tutti::ptx {

/// A launch with a one-dimensional grid.
struct Launch {
  unsigned blocks = 1;
  unsigned threads = cuda::warp_lanes;  ///< in a block; a multiple of the warp size
  std::vector<std::byte> parameter;     ///< Kernel::parameter_bytes long
  std::uint64_t seed = 0;               ///< selects the order of blocks and of warps
};

/// Returns the allocation in global memory that contains an address, or an empty span.
using FindAllocation = std::function<std::span<std::byte>(const void* address)>;

/// Runs a kernel to its end on the calling thread. Throws SystemError that quotes the instruction if an
/// address is misaligned or outside its allocation, or if only some threads reach a shuffle, vote or barrier.
void execute(const Kernel& kernel, Launch& launch, const FindAllocation& find_allocation);

}  // namespace tutti::ptx
