#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

namespace operations {

/// `pingpong` is a round trip between the first and the last rank. `stream` goes one way, and `buckets` is an
/// allreduce; both divide the buffer into several nonblocking calls.
enum class Operation : std::uint8_t {
  allreduce,
  reduce,
  broadcast,
  allgather,
  reduce_scatter,
  alltoall,
  alltoallv,
  gather,
  scatter,
  barrier,
  split,
  pingpong,
  stream,
  buckets
};

inline constexpr std::array<std::string_view, 14> operation_names{
    "allreduce", "reduce",  "broadcast", "allgather", "reduce_scatter", "alltoall", "alltoallv",
    "gather",    "scatter", "barrier",   "split",     "pingpong",       "stream",   "buckets"};

/// The number of nonblocking calls in `stream` and `buckets`.
inline constexpr std::size_t calls_in_flight = 8;

/// One rank's arguments of an operation on floats. Reductions are sums, and the root is rank 0.
struct Call {
  Operation operation = Operation::allreduce;
  float* in = nullptr;
  float* out = nullptr;
  std::size_t count = 0;  ///< of one block, or of one of several calls
  std::size_t in_count = 0;
  std::size_t out_count = 0;
  std::vector<std::size_t> in_counts = {};  ///< of an alltoallv
  std::vector<std::size_t> out_counts = {};
};

/// What is measured. Its name is an operation, which /async or /symmetric may follow.
struct Cell {
  explicit Cell(std::string_view name)
      : is_async(name.ends_with("/async")), is_symmetric(name.ends_with("/symmetric")) {
    const auto* const found =
        std::ranges::find(operation_names, is_async || is_symmetric ? name.substr(0, name.find('/')) : name);
    if (found == operation_names.end())
      throw std::runtime_error("unknown operation '" + std::string(name) + "'");
    operation = static_cast<Operation>(found - operation_names.begin());
  }

  Operation operation = Operation::allreduce;
  bool is_async;
  bool is_symmetric;
};

/// Element `i` of a rank's input in one sample. Sums of these values are exact.
inline float value_of(std::size_t i, int rank, unsigned sample) {
  const auto index = static_cast<std::uint32_t>(i);
  return static_cast<float>(
      static_cast<int>((index + (index >> 9U) + 5 * static_cast<unsigned>(rank) + sample) & 31U));
}

/// In an alltoallv, a rank sends a whole block to each higher rank, and half a block to each lower one.
inline std::size_t uneven_count(std::size_t block, int from, int to) {
  return from > to ? (block + 1) / 2 : block;
}

/// `bytes` is the size of the larger buffer. Each buffer needs room for that, and for one element per rank
/// and call.
inline Call call_of(Operation operation, std::size_t bytes, float* in, float* out, int rank, int ranks) {
  using enum Operation;
  const std::size_t all = std::max<std::size_t>(1, bytes / sizeof(float));
  const std::size_t block = std::max<std::size_t>(1, all / static_cast<std::size_t>(ranks));
  const std::size_t blocks = block * static_cast<std::size_t>(ranks);
  const std::size_t part = std::max<std::size_t>(1, all / calls_in_flight);
  const auto on_root = [rank](std::size_t count) { return rank == 0 ? count : 0; };
  const auto on_last = [&](std::size_t count) { return rank == ranks - 1 ? count : 0; };
  switch (operation) {
    case allreduce: return {operation, in, out, all, all, all};
    case reduce: return {operation, in, out, all, all, on_root(all)};
    case broadcast: return {operation, out, out, all, on_root(all), all};
    case allgather: return {operation, in, out, block, block, blocks};
    case reduce_scatter: return {operation, in, out, block, blocks, block};
    case alltoall: return {operation, in, out, block, blocks, blocks};
    case gather: return {operation, in, out, block, block, on_root(blocks)};
    case scatter: return {operation, in, out, block, on_root(blocks), block};
    case pingpong: return {operation, in, out, all, on_root(all), on_root(all) + on_last(all)};
    case stream:
      return {operation, in, out, part, on_root(part * calls_in_flight), on_last(part * calls_in_flight)};
    case buckets: return {operation, out, out, part, part * calls_in_flight, part * calls_in_flight};
    case barrier:
    case split: return {operation};
    case alltoallv: break;
  }
  Call call{operation, in, out, block};
  for (int r = 0; r < ranks; ++r) {
    call.in_count += call.in_counts.emplace_back(uneven_count(block, rank, r));
    call.out_count += call.out_counts.emplace_back(uneven_count(block, r, rank));
  }
  return call;
}

/// What element `i` of a rank's output must be.
inline float expected(const Call& call, std::size_t i, int rank, int ranks, unsigned sample) {
  using enum Operation;
  const std::size_t own_block = call.count * static_cast<std::size_t>(rank);
  const auto sender = static_cast<int>(i / call.count);
  switch (call.operation) {
    case broadcast:
    case pingpong:
    case stream: return value_of(i, 0, sample);
    case allgather:
    case gather: return value_of(i % call.count, sender, sample);
    case scatter: return value_of(own_block + i, 0, sample);
    case alltoall: return value_of(own_block + i % call.count, sender, sample);
    case alltoallv: {
      int from = 0;
      for (; i >= uneven_count(call.count, from, rank); ++from) i -= uneven_count(call.count, from, rank);
      for (int to = 0; to < rank; ++to) i += uneven_count(call.count, from, to);
      return value_of(i, from, sample);
    }
    default: break;
  }
  float sum = 0;
  for (int r = 0; r < ranks; ++r)
    sum += value_of(i + (call.operation == reduce_scatter ? own_block : 0), r, sample);
  return sum;
}

}  // namespace operations
