#include "collectives/shm/staged_collective.hpp"

#include <algorithm>
#include <array>

#include "simd/simd.hpp"

namespace tutti::collectives::shm {

using schedule::Collective;

namespace {

/// Bytes that are reduced at a time before they are written past the caches. They fit into the L1 cache.
constexpr std::size_t stream_block = 8192;

/// Implements reduce_to() with non-temporal stores.
[[gnu::noinline]] void stream_to(std::span<void* const> outputs, const Call& call,
                                 std::span<const void*> contributions, DType contribution_type,
                                 std::size_t count) {
  alignas(64) std::array<std::byte, stream_block> sum;
  const std::size_t size = size_of(call.output_type());
  for (std::size_t at = 0; at < count; at += sum.size() / size) {
    const std::size_t n = std::min(count - at, sum.size() / size);
    reduce_to(std::array<void*, 1>{sum.data()}, call, contributions, contribution_type, n, false);
    for (void* output : outputs)
      simd::copy_nontemporal(static_cast<std::byte*>(output) + at * size, sum.data(), n * size);
    for (const void*& source : contributions)
      source = static_cast<const std::byte*>(source) + n * size_of(contribution_type);
  }
  simd::flush_nontemporal();
}

}  // namespace

void reduce_to(std::span<void* const> outputs, const Call& call, std::span<const void*> contributions,
               DType contribution_type, std::size_t count, bool streams) {
  if (streams) return stream_to(outputs, call, contributions, contribution_type, count);
  simd::reduce_many(call.op, call.type, {outputs[0], call.output_type()}, contributions, contribution_type,
                    count, call.divisor(contributions.size()), outputs.subspan(1));
}

StagedCollective::StagedCollective(const Call& call, Rank rank, Rank ranks, std::size_t buffer_bytes,
                                   const SizeThresholds& thresholds, Rank summing_size)
    : call_(call),
      rank_(rank),
      ranks_(ranks),
      staged_type_(call.prescale == 1.0 ? call.type : simd::accumulator(call.type, call.op)),
      scaled_(call.prescale != 1.0),
      streams_(call.input != call.output &&
               thresholds.streams(call.output_count(rank, ranks) * call.element_bytes(), ranks)),
      chunk_bytes_(buffer_bytes) {
  const Collective c = call.collective;
  reduces_ = schedule::is_reduction(c);
  const bool converts = simd::accumulator(call.type, call.op) != call.type;
  // The result of a slice replaces a contribution in a staging buffer, so both must have the
  // same type. In a reduce of two ranks, slices would make the data travel both ways.
  sliced_ = !thresholds.is_flat(call.count * call.element_bytes(), ranks, converts) && !scaled_ &&
            !call.partial_output && (c == Collective::allreduce || (c == Collective::reduce && ranks > 2));
  gathers_ = sliced_ || !reduces_;
  skips_own_block_ = c == Collective::reduce_scatter && call.counts.empty() && !scaled_ && ranks > 1;
  std::size_t elements = call.counts.empty() ? call.count : std::ranges::max(call.counts);
  std::size_t element_bytes = size_of(staged_type_);
  if (BlockStream::is_used_by(c)) {
    elements = stream_.emplace(call, rank, ranks, thresholds.slot_bytes).length(rank);
    element_bytes = 1;
  } else if (c == Collective::reduce_scatter) {
    element_bytes *=
        static_cast<std::size_t>(ranks - std::ranges::count(call.counts, 0U) - (skips_own_block_ ? 1 : 0));
  }
  total_bytes_ = elements * element_bytes;
  if (schedule::properties_of(c).rooted && !sliced_)
    chunk_bytes_ = std::min(chunk_bytes_, thresholds.one_way_chunk(total_bytes_));
  if (sliced_ && summing_size > 1) {
    const std::size_t sum_bytes = size_of(simd::accumulator(call.type, call.op));
    chunk_bytes_ =
        element_bytes *
        groups_.emplace(ranks, summing_size).chunk_elements(buffer_bytes, element_bytes, sum_bytes);
  }
  chunking_ = Chunking(elements, element_bytes, chunk_bytes_);
  // A rank with an empty stream may still have to copy its own block.
  chunk_count_ = std::max<std::uint64_t>(chunking_.count(), stream_ ? 1 : 0);
  fits_in_slot_ = c == Collective::alltoallv
                      ? stream_->is_announced(rank)
                      : total_bytes_ <= thresholds.slot_bytes && chunk_count_ <= 1 && !sliced_;
}

bool StagedCollective::read_announcements(std::span<ArrivalSlot* const> slots) {
  if (!stream_->read_announcements(slots)) return false;
  chunk_count_ = 1;
  for (Rank r = 0; r < ranks_; ++r) {
    if (stream_->is_announced(r)) continue;
    fits_in_slot_ = false;
    chunk_count_ = std::max(chunk_count_, Chunking(stream_->length(r), 1, chunk_bytes_).count());
  }
  return true;
}

bool StagedCollective::writes(Rank rank) const {
  switch (call_.collective) {
    case Collective::broadcast:
    case Collective::scatter: return rank == call_.root;
    case Collective::gather: return rank != call_.root;
    case Collective::reduce: return sliced_ || scaled_ || rank != call_.root;
    case Collective::alltoallv: return !stream_->is_announced(rank);
    default: return true;
  }
}

bool StagedCollective::reads_from(Rank rank, std::uint64_t chunk) const {
  if (!writes(rank)) return false;
  if (groups_) return groups_->first_of(rank) == groups_->first_of(rank_);
  if (stream_)
    return rank != rank_ && common_part(staged_part(rank, chunk), stream_->range_in(rank)).count > 0;
  const bool only_root_reads =
      call_.collective == Collective::gather || (call_.collective == Collective::reduce && !sliced_);
  return rank_ == call_.root || !only_root_reads;
}

/// The range of a rank's stream that is in a chunk.
Part StagedCollective::staged_part(Rank sender, std::uint64_t chunk) const {
  const std::size_t length = stream_->length(sender);
  return (length == total_bytes_ ? chunking_ : Chunking(length, 1, chunk_bytes_)).part(chunk, length);
}

/// The elements of a chunk in the blocks of a reduce_scatter that precede `block`.
std::size_t StagedCollective::staged_before(Rank block, std::uint64_t chunk) const {
  if (call_.counts.empty()) return part(chunk, call_.count).count * static_cast<std::size_t>(block);
  std::size_t elements = 0;
  for (Rank r = 0; r < block; ++r) elements += part(chunk, call_.block_count(r)).count;
  return elements;
}

/// Copies elements of the input to a staging buffer and scales them if the call requires that.
void StagedCollective::copy_to_staging(std::byte* buffer, std::size_t first, std::size_t count) const {
  const auto* from = static_cast<const std::byte*>(call_.input) + first * call_.element_bytes();
  if (count == 0) return;
  if (scaled_) {
    simd::scale(call_.type, call_.op, {buffer, staged_type_}, {from, call_.type}, count, call_.prescale);
  } else {
    simd::copy_shared(buffer, from, count * call_.element_bytes());
  }
}

void StagedCollective::stage(std::uint64_t chunk, std::byte* own_buffer) const {
  if (!writes()) return;
  if (stream_) return stream_->write(staged_part(rank_, chunk), own_buffer);
  switch (call_.collective) {
    case Collective::broadcast:
    case Collective::allreduce:
    case Collective::reduce: {
      const Part p = part(chunk, call_.count);
      if (!sliced_) return copy_to_staging(own_buffer, p.first, p.count);
      // The other ranks do not read the slice that this rank reduces, so it is not copied.
      const Part own = groups_ ? groups_->slice(rank_, p.count) : slice_of(p.count, rank_, ranks_);
      const std::size_t behind = own.first + own.count;
      copy_to_staging(own_buffer, p.first, own.first);
      copy_to_staging(own_buffer + behind * size_of(staged_type_), p.first + behind, p.count - behind);
      return;
    }
    case Collective::gather:
    case Collective::allgather: {
      const Part p = part(chunk, call_.block_count(rank_));
      copy_to_staging(own_buffer, p.first, p.count);
      return;
    }
    case Collective::reduce_scatter: {
      std::size_t block_start = 0;
      for (Rank r = 0; r < ranks_; ++r) {
        const Part p = part(chunk, call_.block_count(r));
        if (r != rank_ || scaled_) copy_to_staging(own_buffer, block_start + p.first, p.count);
        if (r != rank_ || !skips_own_block_) own_buffer += p.count * size_of(staged_type_);
        block_start += call_.block_count(r);
      }
      return;
    }
    default: schedule::fail_without_backend(call_.collective);
  }
}

/// Fills `scratch` with the addresses of the contributions of all ranks; the offsets are in elements. This
/// rank's contribution is read from its input, which is in the cache, unless it was scaled.
std::span<const void*> StagedCollective::contributions(std::span<std::byte* const> staging_buffers,
                                                       std::size_t buffer_offset, std::size_t input_offset,
                                                       std::span<const void*> scratch) const {
  const std::size_t size = size_of(staged_type_);
  for (std::size_t r = 0; r < staging_buffers.size(); ++r)
    scratch[r] = staging_buffers[r] + buffer_offset * size;
  if (!scaled_)
    scratch[static_cast<std::size_t>(rank_)] =
        static_cast<const std::byte*>(call_.input) + input_offset * size;
  return scratch;
}

/// Fills `scratch` with the addresses of the partial sums of all groups, `offset` elements into this rank's
/// slice.
std::span<const void*> StagedCollective::partial_sums(std::span<std::byte* const> staging_buffers,
                                                      std::size_t offset,
                                                      std::span<const void*> scratch) const {
  const std::size_t start = chunk_bytes_ + offset * size_of(simd::accumulator(call_.type, call_.op));
  std::size_t count = 0;
  for (Rank r = rank_ % groups_->size(); r < ranks_; r += groups_->size())
    scratch[count++] = staging_buffers[static_cast<std::size_t>(r)] + start;
  return scratch.first(count);
}

void StagedCollective::sum_group(std::uint64_t chunk, std::span<std::byte* const> staging_buffers,
                                 std::span<const void*> scratch) const {
  const Part p = part(chunk, call_.count);
  const Part s = groups_->slice(rank_, p.count);
  if (s.count == 0) return;
  const std::span<const void*> members = contributions(staging_buffers, s.first, p.first + s.first, scratch)
                                             .subspan(static_cast<std::size_t>(groups_->first_of(rank_)),
                                                      static_cast<std::size_t>(groups_->size()));
  std::byte* const sums = staging_buffers[static_cast<std::size_t>(rank_)] + chunk_bytes_;
  simd::reduce_many(call_.op, call_.type, {sums, simd::accumulator(call_.type, call_.op)}, members,
                    call_.type, s.count);
}

// The result is stored in the buffer of a rank that needs it. The owner of the slice has just read a
// contribution from these cache lines, unless it is the root. So it does not have to fetch them from another
// core. With groups, the owner of a piece uses the gap that its slice has left in its own buffer.
std::byte* StagedCollective::result_buffer(Rank owner, std::span<std::byte* const> staging_buffers) const {
  if (groups_) return staging_buffers[static_cast<std::size_t>(owner)];
  const Rank holder = call_.collective == Collective::reduce ? call_.root : (owner + 1) % ranks_;
  return staging_buffers[static_cast<std::size_t>(holder)];
}

void StagedCollective::reduce(std::uint64_t chunk, std::span<std::byte* const> staging_buffers,
                              std::span<const void*> scratch) const {
  if (!reduces_) return;
  auto* const output = static_cast<std::byte*>(call_.output);
  const std::size_t size = size_of(call_.output_type());
  const Part p = part(chunk, call_.block_count(rank_));
  const bool wanted = call_.collective != Collective::reduce || rank_ == call_.root;
  if (!sliced_) {
    if (!wanted || p.count == 0) return;
    const Rank block = call_.collective == Collective::reduce_scatter ? rank_ : 0;
    const std::span<const void*> sources = contributions(staging_buffers, staged_before(block, chunk),
                                                         call_.block_start(block) + p.first, scratch);
    for (const void*& source : sources.first(skips_own_block_ ? static_cast<std::size_t>(rank_) : 0))
      source = static_cast<const std::byte*>(source) - p.count * size_of(staged_type_);
    reduce_to(std::array<void*, 1>{output + p.first * size}, call_, sources, staged_type_, p.count, streams_);
    return;
  }
  // Other ranks read the result from the staging buffer next, so it must stay in the cache.
  const Part s = result_of(rank_, chunk);
  if (s.count == 0) return;
  std::byte* const result = result_buffer(rank_, staging_buffers) + s.first * size;
  void* const own_output = wanted ? output + (p.first + s.first) * size : nullptr;
  const std::span<const void*> sources =
      groups_ ? partial_sums(staging_buffers, s.first - groups_->slice(rank_, p.count).first, scratch)
              : contributions(staging_buffers, s.first, p.first + s.first, scratch);
  simd::reduce_many(call_.op, call_.type, {result, call_.type}, sources,
                    groups_ ? simd::accumulator(call_.type, call_.op) : call_.type, s.count,
                    call_.divisor(static_cast<std::size_t>(ranks_)),
                    std::span(&own_output, wanted && !streams_ ? 1 : 0));
  if (wanted && streams_) copy_to_output(output + (p.first + s.first) * size, result, s.count * size);
}

/// Copies a result to the output. Large results bypass the caches, because they would not fit anyway.
void StagedCollective::copy_to_output(std::byte* to, const std::byte* from, std::size_t bytes) const {
  if (!streams_) return simd::copy_shared(to, from, bytes);
  simd::copy_nontemporal(to, from, bytes);
  simd::flush_nontemporal();
}

void StagedCollective::gather_blocks(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const {
  stream_->for_each_block([&](Rank sender, std::span<std::byte> block) {
    if (block.empty()) return;
    if (sender == rank_) {
      const std::byte* const own =
          static_cast<const std::byte*>(call_.input) + stream_->offset_in_input(rank_);
      const Part p = chunk_count_ == 1 ? Part{0, block.size()}
                                       : slice_of(block.size(), chunk_count_ - 1 - chunk, chunk_count_);
      if (own != block.data()) copy_to_output(block.data() + p.first, own + p.first, p.count);
      return;
    }
    const Part range = stream_->range_in(sender);
    if (stream_->is_announced(sender)) {
      if (chunk == 0)
        simd::copy_shared(block.data(), stream_->announced_stream(sender) + range.first, range.count);
      return;
    }
    const Part staged = staged_part(sender, chunk);
    if (const Part p = common_part(staged, range); p.count > 0)
      copy_to_output(block.data() + (p.first - range.first),
                     staging_buffers[static_cast<std::size_t>(sender)] + (p.first - staged.first), p.count);
  });
}

void StagedCollective::gather(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const {
  if (stream_) return gather_blocks(chunk, staging_buffers);
  auto* output = static_cast<std::byte*>(call_.output);
  const std::size_t size = call_.element_bytes();
  switch (call_.collective) {
    case Collective::allreduce:
    case Collective::reduce: {
      if (call_.collective == Collective::reduce && rank_ != call_.root) return;
      const Part p = part(chunk, call_.count);
      // Each rank starts with its neighbour, so that not all read the same staging buffer at the same time.
      for (Rank i = 1; i < ranks_; ++i) {
        const Rank r = (rank_ + i) % ranks_;
        const Part s = result_of(r, chunk);
        if (s.count == 0) continue;
        copy_to_output(output + (p.first + s.first) * size,
                       result_buffer(r, staging_buffers) + s.first * size, s.count * size);
      }
      return;
    }
    case Collective::broadcast: {
      if (rank_ == call_.root) return;
      const Part p = part(chunk, call_.count);
      copy_to_output(output + p.first * size, staging_buffers[static_cast<std::size_t>(call_.root)],
                     p.count * size);
      return;
    }
    case Collective::gather:
      if (rank_ != call_.root) return;
      [[fallthrough]];
    case Collective::allgather:
      for (Rank i = 0; i < ranks_; ++i) {
        const Rank r = (rank_ + i) % ranks_;
        const Part p = part(chunk, call_.block_count(r));
        std::byte* const to = output + (call_.block_start(r) + p.first) * size;
        if (r != rank_) {
          copy_to_output(to, staging_buffers[static_cast<std::size_t>(r)], p.count * size);
        } else if (const auto* from = static_cast<const std::byte*>(call_.input) + p.first * size;
                   from != to) {
          copy_to_output(to, from, p.count * size);
        }
      }
      return;
    case Collective::reduce_scatter: return;
    default: schedule::fail_without_backend(call_.collective);
  }
}

}  // namespace tutti::collectives::shm
