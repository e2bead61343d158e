#pragma once

#include <cstdint>
#include <vector>

#include "tutti/communicator.hpp"

namespace tutti::collectives {

/// Runs every collective, in place and out of place, and returns all results of this rank.
inline std::vector<std::byte> all_collectives(Communicator& world, std::size_t count, DType type) {
  const auto ranks = static_cast<std::size_t>(world.size());
  const std::size_t size = size_of(type);
  std::vector<std::byte> results;
  std::uint64_t seed = 1 + static_cast<std::uint64_t>(world.rank());
  const auto filled = [&](std::size_t elements) {
    std::vector<std::byte> data(elements * size);
    // Small exponents keep half types finite. All bits of the mantissas are random.
    for (std::byte& x : data) x = static_cast<std::byte>((seed = seed * 6364136223846793005ULL + 1) >> 58U);
    return data;
  };
  const auto keep = [&](const std::vector<std::byte>& data) {
    results.insert(results.end(), data.begin(), data.end());
  };
  std::vector<std::byte> one = filled(count);
  std::vector<std::byte> out(count * size);
  std::vector<std::byte> many(count * ranks * size);
  for (const Op op : {Op::sum, Op::average, Op::max}) {
    world.allreduce({one.data(), count, type}, {out.data(), count, type}, op);
    keep(out);
  }
  world.reduce({one.data(), count, type}, {out.data(), count, type}, Op::sum, 1);
  if (world.rank() == 1) keep(out);
  world.allgather({one.data(), count, type},
                  {many.data(), count * static_cast<std::size_t>(world.size()), type});
  keep(many);
  world.reduce_scatter({many.data(), count * static_cast<std::size_t>(world.size()), type},
                       {out.data(), count, type}, Op::sum);
  keep(out);
  world.broadcast({one.data(), count, type}, world.size() - 1);
  keep(one);
  world.allreduce({one.data(), count, type}, Op::sum);
  keep(one);
  return results;
}

}  // namespace tutti::collectives
