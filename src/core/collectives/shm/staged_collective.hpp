#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "collectives/call.hpp"
#include "collectives/shm/block_stream.hpp"
#include "collectives/shm/chunking.hpp"
#include "collectives/shm/summing_groups.hpp"
#include "collectives/thresholds.hpp"

namespace tutti::collectives::shm {

/// Combines `count` elements from every rank with the op of `call`, and writes the result to each of
/// `outputs`. If `streams` is true, it uses non-temporal stores and advances the pointers in `contributions`.
void reduce_to(std::span<void* const> outputs, const Call& call, std::span<const void*> contributions,
               DType contribution_type, std::size_t count, bool streams);

/// The copies and reductions of a collective that uses staging buffers in shared memory. The data is
/// processed in chunks that fit into a staging buffer. For each chunk, a rank calls up to four functions.
/// Between them, the caller waits until all ranks are ready:
///
/// - stage() copies the rank's contribution to its staging buffer.
/// - sum_group() adds a slice over the group of the rank, if there are SummingGroups.
/// - reduce() reduces the contributions of all ranks: the whole chunk, or only the slice of this rank.
/// - gather() copies what is missing in the output from the staging buffers.
class StagedCollective {
 public:
  /// `call` must outlive the object. `summing_size` is that of the SummingGroups, or 1 for none.
  StagedCollective(const Call& call, Rank rank, Rank ranks, std::size_t buffer_bytes,
                   const SizeThresholds& thresholds, Rank summing_size = 1);

  /// The number of chunks. 0 if there are no elements.
  std::uint64_t count() const { return chunk_count_; }

  /// Returns the index range of a chunk in an array of length `elements`; see Chunking::part().
  Part part(std::uint64_t chunk, std::size_t elements) const { return chunking_.part(chunk, elements); }

  /// Whether the contributions travel with the announcements.
  bool fits_in_slot() const { return fits_in_slot_; }

  /// Whether this rank stages anything, and whether it reads a chunk of another rank. In a call with a root,
  /// the data flows one way, and no rank has to wait for the counters of the other way.
  bool writes() const { return writes(rank_); }

  bool reads_from(Rank rank, std::uint64_t chunk) const;

  /// Null unless this call adds in groups.
  const SummingGroups* groups() const { return groups_ ? &*groups_ : nullptr; }

  /// The range of a chunk of an allreduce or a reduce whose final result a rank computes for the others.
  Part result_of(Rank rank, std::uint64_t chunk) const {
    const std::size_t elements = part(chunk, call_.count).count;
    return groups_ ? groups_->piece(rank, chunk, elements) : slice_of(elements, rank, ranks_);
  }

  /// The blocks of an alltoall, an alltoallv or a scatter.
  const BlockStream& stream() const { return *stream_; }

  /// Returns whether the announced counts of an alltoallv agree. Until then, count() and fits_in_slot()
  /// consider only this rank's input.
  bool read_announcements(std::span<ArrivalSlot* const> slots);

  /// Whether gather() must be called.
  bool needs_gather() const { return gathers_; }

  /// Whether reduce() must be called.
  bool needs_reduce() const { return reduces_; }

  /// The most bytes that any rank contributes in all chunks together.
  std::size_t total_bytes() const { return total_bytes_; }

  // `staging_buffers` are the staging buffers of all ranks in rank order. `scratch` must have room for one
  // pointer for each rank.
  void stage(std::uint64_t chunk, std::byte* own_buffer) const;
  void sum_group(std::uint64_t chunk, std::span<std::byte* const> staging_buffers,
                 std::span<const void*> scratch) const;
  void reduce(std::uint64_t chunk, std::span<std::byte* const> staging_buffers,
              std::span<const void*> scratch) const;
  void gather(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const;

  /// These replace the three steps if fits_in_slot(). `payloads` are those of the slots of all ranks.
  void write_slot(std::span<std::byte* const> payloads) const {
    if (chunk_count_ > 0) stage(0, payloads[static_cast<std::size_t>(rank_)]);
  }

  void read_slots(std::span<std::byte* const> payloads, std::span<const void*> scratch) const {
    if (chunk_count_ > 0 && reduces_) reduce(0, payloads, scratch);
    if (chunk_count_ > 0 && gathers_) gather(0, payloads);
  }

  /// The staging buffer in which `owner` stores the result of its slice, at the position of that slice.
  std::byte* result_buffer(Rank owner, std::span<std::byte* const> staging_buffers) const;

 private:
  bool writes(Rank rank) const;
  Part staged_part(Rank sender, std::uint64_t chunk) const;
  std::size_t staged_before(Rank block, std::uint64_t chunk) const;
  void gather_blocks(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const;
  void copy_to_staging(std::byte* buffer, std::size_t first, std::size_t count) const;
  std::span<const void*> contributions(std::span<std::byte* const> staging_buffers, std::size_t buffer_offset,
                                       std::size_t input_offset, std::span<const void*> scratch) const;
  std::span<const void*> partial_sums(std::span<std::byte* const> staging_buffers, std::size_t offset,
                                      std::span<const void*> scratch) const;
  void copy_to_output(std::byte* to, const std::byte* from, std::size_t bytes) const;

  const Call& call_;
  Rank rank_;
  Rank ranks_;
  DType staged_type_;
  bool scaled_;
  bool streams_;         ///< whether writes to the output bypass the CPU caches
  bool sliced_ = false;  ///< whether each rank reduces only one slice of an allreduce or reduce
  bool gathers_ = false;
  bool reduces_ = false;
  bool fits_in_slot_ = false;
  bool skips_own_block_ = false;  ///< whether a reduce_scatter leaves no gap for the block that is not staged
  std::optional<BlockStream> stream_;
  std::optional<SummingGroups> groups_;
  std::size_t chunk_bytes_;  ///< the partial sums of a group follow them in a staging buffer
  /// Divides the bytes of the stream if there is one, and otherwise the elements of the longest block.
  Chunking chunking_;
  std::uint64_t chunk_count_ = 0;
  std::size_t total_bytes_ = 0;
};

}  // namespace tutti::collectives::shm
