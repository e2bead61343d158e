#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "collectives/call.hpp"
#include "collectives/thresholds.hpp"

namespace tutti::collectives::shm {

/// A range of `count` elements that begins at index `first`.
struct Part {
  std::size_t first = 0;
  std::size_t count = 0;
};

/// The slice of a buffer that a rank reduces for all others. Slices begin at multiples of 64 elements, so
/// that ranks do not write to the same cache line.
Part slice_of(std::size_t elements, Rank rank, Rank ranks);

/// Combines `count` elements from every rank with the op of `call`, and writes the result to each of
/// `outputs`. If `streams` is true, it uses non-temporal stores and advances the pointers in `contributions`.
void reduce_to(std::span<void* const> outputs, const Call& call, std::span<const void*> contributions,
               DType contribution_type, std::size_t count, bool streams);

/// The copies and reductions of a collective that uses staging buffers in shared memory. The data is
/// processed in chunks that fit into a staging buffer. For each chunk, a rank calls up to three functions.
/// Between them, the caller waits until all ranks are ready:
///
/// - stage() copies the rank's contribution to its staging buffer.
/// - reduce() reduces the contributions of all ranks: the whole chunk, or only the slice of this rank.
/// - gather() copies what is missing in the output from the staging buffers.
class StagedCollective {
 public:
  /// `call` must outlive the object.
  StagedCollective(const Call& call, Rank rank, Rank ranks, std::size_t buffer_bytes,
                   const SizeThresholds& thresholds);

  /// The number of chunks. 0 if there are no elements.
  std::uint64_t count() const { return chunk_count_; }

  /// Returns the index range of chunk number `chunk` in an array of length `elements`. Chunks are numbered
  /// from the end of the array to its start. If ranks contribute arrays of different lengths, the range can
  /// be empty for the shorter ones.
  Part part(std::uint64_t chunk, std::size_t elements) const;

  /// Whether gather() must be called.
  bool needs_gather() const { return gathers_; }

  /// Whether reduce() must be called.
  bool needs_reduce() const { return reduces_; }

  /// The most bytes that any rank contributes in all chunks together.
  std::size_t total_bytes() const { return total_bytes_; }

  // `staging_buffers` are the staging buffers of all ranks in rank order. `scratch` must have room for one
  // pointer for each rank.
  void stage(std::uint64_t chunk, std::byte* own_buffer) const;
  void reduce(std::uint64_t chunk, std::span<std::byte* const> staging_buffers,
              std::span<const void*> scratch) const;
  void gather(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const;

  /// The staging buffer in which `owner` stores the result of its slice, at the position of that slice.
  std::byte* result_buffer(Rank owner, std::span<std::byte* const> staging_buffers) const;

 private:
  void copy_to_staging(std::byte* buffer, std::size_t first, std::size_t count) const;
  std::span<const void*> contributions(std::span<std::byte* const> staging_buffers, std::size_t buffer_offset,
                                       std::size_t input_offset, std::span<const void*> scratch) const;
  void copy_to_output(std::byte* to, const std::byte* from, std::size_t bytes) const;

  const Call& call_;
  Rank rank_;
  Rank ranks_;
  DType staged_type_;
  bool scaled_;
  bool streams_;              ///< whether writes to the output bypass the CPU caches
  bool uses_memcpy_ = false;  ///< see SizeThresholds::memcpy_of_two
  bool sliced_ = false;       ///< whether each rank reduces only one slice of an allreduce or reduce
  bool gathers_ = false;
  bool reduces_ = false;
  /// The elements of a chunk. For reduce_scatter and allgather, these are the elements of one rank's block.
  std::size_t chunk_elements_ = 0;
  std::uint64_t chunk_count_ = 0;
  std::size_t total_bytes_ = 0;
};

}  // namespace tutti::collectives::shm
