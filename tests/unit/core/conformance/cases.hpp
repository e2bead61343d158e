#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "schedule/schedule.hpp"
#include "tutti/communicator.hpp"

/// Conformance tests for every backend and transport. A case is a call with all its parameters, and its
/// data depend on its seed. A scalar reference, which shares no code with the SIMD loops, computes the
/// expected result.
namespace tutti::conformance {

struct Case {
  schedule::Collective collective = schedule::Collective::allreduce;
  bool is_barrier = false;  ///< overrides `collective`
  std::string algorithm;    ///< empty: chosen by the selector
  DType type = DType::f32;
  Op op = Op::sum;
  std::size_t count = 0;
  std::size_t misalignment = 0;  ///< bytes between each buffer and a guard page
  Rank root = 0;
  double prescale = 1.0;
  bool in_place = true;
  bool async = false;
  bool exact = true;  ///< sums of the data are exact in any order; otherwise the bits depend on the order
  bool symmetric = false;  ///< the buffers are in symmetric memory
  bool mixed = false;      ///< in-place, symmetric memory, asynchronous and misalignment
                           ///< differ between ranks
  bool streamed = false;   ///< a call on a GPU has a stream
  bool any_order = false;
  bool canonical_order = false;  ///< without either, the order is that of the levels
  bool uneven = false;           ///< allgatherv, alltoallv or reduce_scatterv
  bool custom = false;           ///< a CustomOp computes `op`; see with_custom_op()
  std::uint64_t seed = 1;
  std::string_view name = "conformance";
};

std::string describe(const Case& test);

/// Returns a similar reduction with a CustomOp, which can neither widen, nor scale, nor divide.
Case with_custom_op(Case test);

/// Other memory for the buffers of a call, such as that of a device.
class BufferMemory {
 public:
  BufferMemory() = default;
  BufferMemory(const BufferMemory&) = delete;
  BufferMemory& operator=(const BufferMemory&) = delete;
  virtual ~BufferMemory() = default;

  /// Returns memory with this content. If there is a stream, the copy is ordered on it.
  virtual std::byte* put(std::span<const std::byte> content) = 0;
  /// Copies the memory back into `content` and frees it. If there is a stream, the copy is ordered on it.
  virtual void take(std::byte* memory, std::span<std::byte> content) = 0;
  /// Returns the stream that orders the call. If it is empty, the host waits.
  virtual std::optional<void*> stream() = 0;
};

/// Runs a case on every rank of the communicator. Returns what was wrong on this rank, or an empty text.
/// If `other_memory` is given, the buffers are in that memory.
std::string run_case(Communicator& world, const Case& test, BufferMemory* other_memory = nullptr);

/// Returns cases for this rank count that cover collectives × algorithms × types × operators, with sizes
/// around every limit.
std::vector<Case> systematic_cases(Rank ranks);
/// Returns a random case, which depends only on the seed and the rank count.
Case random_case(std::uint64_t seed, Rank ranks);
/// Returns a random case without a named algorithm. Buffers are in private or symmetric memory, or differ
/// between ranks.
Case random_node_case(std::uint64_t seed, Rank ranks);

/// Returns a random case for buffers on devices.
Case random_device_case(std::uint64_t seed, Rank ranks);
/// Returns a random case that the MPI library can carry out.
Case random_library_case(std::uint64_t seed, Rank ranks);

/// Returns whether this algorithm adds in canonical order at this rank count, as the checker proves.
bool canonical(const Case& test, Rank ranks);

}  // namespace tutti::conformance
