#include "collectives/shm/staged_collective.hpp"

#include <algorithm>
#include <array>
#include <cstring>

#include "base/bits.hpp"
#include "simd/simd.hpp"

namespace tutti::collectives::shm {

using schedule::Collective;

namespace {

/// A multiple of this many elements fills whole cache lines for every type.
constexpr std::size_t line_elements = 64;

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

Part slice_of(std::size_t elements, Rank rank, Rank ranks) {
  std::size_t size = base::ceil_div(elements, static_cast<std::size_t>(ranks));
  size = base::ceil_div(size, line_elements) * line_elements;
  const std::size_t first = std::min(elements, size * static_cast<std::size_t>(rank));
  return {first, std::min(elements - first, size)};
}

StagedCollective::StagedCollective(const Call& call, Rank rank, Rank ranks, std::size_t buffer_bytes,
                                   const SizeThresholds& thresholds)
    : call_(call),
      rank_(rank),
      ranks_(ranks),
      staged_type_(call.prescale == 1.0 ? call.type : simd::accumulator(call.type, call.op)),
      scaled_(call.prescale != 1.0),
      streams_(call.input != call.output && thresholds.streams(call.count * call.element_bytes(), ranks)) {
  const Collective c = call.collective;
  reduces_ = schedule::is_reduction(c);
  const bool converts = simd::accumulator(call.type, call.op) != call.type;
  // The result of a slice replaces a contribution in a staging buffer, so both must have the
  // same type.
  sliced_ = !thresholds.is_flat(call.count * call.element_bytes(), ranks, converts) && !scaled_ &&
            !call.partial_output && (c == Collective::allreduce || c == Collective::reduce);
  gathers_ = sliced_ || !reduces_;
  // In these calls, each of two ranks stages its data in the same cache lines that it has read before.
  const bool overwrites_read_lines =
      c == Collective::allgather || c == Collective::alltoall || (c == Collective::allreduce && !sliced_);
  uses_memcpy_ = ranks == 2 && thresholds.memcpy_of_two && overwrites_read_lines;
  std::size_t blocks = schedule::properties_of(c).input_by_rank ? static_cast<std::size_t>(ranks) : 1;
  if (c == Collective::reduce_scatter)
    blocks -= static_cast<std::size_t>(std::ranges::count(call.counts, 0U));
  if (c == Collective::alltoall) blocks = std::max<std::size_t>(1, blocks - 1);  // all but its own
  std::size_t longest = call.count;
  if (!call.counts.empty()) longest = *std::max_element(call.counts.begin(), call.counts.end());
  const std::size_t bytes = size_of(staged_type_) * blocks;
  total_bytes_ = longest * bytes;
  if (total_bytes_ <= buffer_bytes) {
    chunk_elements_ = longest;
    chunk_count_ = longest == 0 ? 0 : 1;
    return;
  }
  const std::size_t max_count = std::max<std::size_t>(1, buffer_bytes / bytes);
  chunk_count_ = base::ceil_div(longest, max_count);
  // Chunks have equal sizes, so that no rank waits for a long one. Long chunks are multiples of cache lines.
  chunk_elements_ = std::min(
      max_count, base::ceil_div(base::ceil_div(longest, chunk_count_), line_elements) * line_elements);
  chunk_count_ = base::ceil_div(longest, chunk_elements_);
}

// The first chunk is at the end of the caller's array. Programs write their input from its beginning, so its
// end is most likely still in the cache.
Part StagedCollective::part(std::uint64_t chunk, std::size_t elements) const {
  const std::size_t first = std::min<std::size_t>(elements, (chunk_count_ - 1 - chunk) * chunk_elements_);
  return {first, std::min(elements - first, chunk_elements_)};
}

/// Copies elements of the input to a staging buffer and scales them if the call requires that.
void StagedCollective::copy_to_staging(std::byte* buffer, std::size_t first, std::size_t count) const {
  const auto* from = static_cast<const std::byte*>(call_.input) + first * call_.element_bytes();
  if (count == 0) return;
  if (scaled_) {
    simd::scale(call_.type, call_.op, {buffer, staged_type_}, {from, call_.type}, count, call_.prescale);
  } else if (uses_memcpy_) {
    std::memcpy(buffer, from, count * call_.element_bytes());
  } else {
    simd::copy(buffer, from, count * call_.element_bytes());
  }
}

void StagedCollective::stage(std::uint64_t chunk, std::byte* own_buffer) const {
  switch (call_.collective) {
    case Collective::broadcast:
      if (rank_ != call_.root) return;
      [[fallthrough]];
    case Collective::allreduce:
    case Collective::reduce: {
      const Part p = part(chunk, call_.count);
      const bool is_only_reader = call_.collective == Collective::reduce && rank_ == call_.root;
      if (!sliced_ && !scaled_ && is_only_reader) return;
      if (!sliced_) return copy_to_staging(own_buffer, p.first, p.count);
      // The other ranks do not read the slice that this rank reduces, so it is not copied.
      const Part own = slice_of(p.count, rank_, ranks_);
      const std::size_t behind = own.first + own.count;
      copy_to_staging(own_buffer, p.first, own.first);
      copy_to_staging(own_buffer + behind * size_of(staged_type_), p.first + behind, p.count - behind);
      return;
    }
    case Collective::allgather: {
      const Part p = part(chunk, call_.block_count(rank_));
      copy_to_staging(own_buffer, p.first, p.count);
      return;
    }
    case Collective::alltoall: {
      const Part p = part(chunk, call_.count);
      for (Rank i = 1; i < ranks_; ++i) {
        copy_to_staging(own_buffer + p.count * size_of(staged_type_) * static_cast<std::size_t>(i - 1),
                        call_.block_start((rank_ + i) % ranks_) + p.first, p.count);
      }
      return;
    }
    case Collective::reduce_scatter: {
      std::size_t block_start = 0;
      for (Rank r = 0; r < ranks_; ++r) {
        const Part p = part(chunk, call_.block_count(r));
        if (r != rank_ || scaled_) copy_to_staging(own_buffer, block_start + p.first, p.count);
        own_buffer += p.count * size_of(staged_type_);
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

// The result is stored in the buffer of a rank that needs it. The owner of the slice has just read a
// contribution from these cache lines, unless it is the root. So it does not have to fetch them from another
// core.
std::byte* StagedCollective::result_buffer(Rank owner, std::span<std::byte* const> staging_buffers) const {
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
    std::size_t staged_before = 0;
    for (Rank r = 0; r < block; ++r) staged_before += part(chunk, call_.block_count(r)).count;
    reduce_to(std::array<void*, 1>{output + p.first * size}, call_,
              contributions(staging_buffers, staged_before, call_.block_start(block) + p.first, scratch),
              staged_type_, p.count, streams_);
    return;
  }
  // Other ranks read the result from the staging buffer next, so it must stay in the cache.
  const Part s = slice_of(p.count, rank_, ranks_);
  std::byte* const result = result_buffer(rank_, staging_buffers) + s.first * size;
  const std::array<void*, 2> targets{result, wanted ? output + (p.first + s.first) * size : nullptr};
  reduce_to(std::span(targets).first(wanted && !streams_ ? 2 : 1), call_,
            contributions(staging_buffers, s.first, p.first + s.first, scratch), staged_type_, s.count,
            false);
  if (wanted && streams_) copy_to_output(output + (p.first + s.first) * size, result, s.count * size);
}

/// Copies a result to the output. Large results bypass the caches, because they would not fit anyway.
void StagedCollective::copy_to_output(std::byte* to, const std::byte* from, std::size_t bytes) const {
  if (!streams_) return simd::copy(to, from, bytes);
  simd::copy_nontemporal(to, from, bytes);
  simd::flush_nontemporal();
}

void StagedCollective::gather(std::uint64_t chunk, std::span<std::byte* const> staging_buffers) const {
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
        const Part s = slice_of(p.count, r, ranks_);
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
    case Collective::alltoall:
      for (Rank i = 0; i < ranks_; ++i) {
        const Rank r = (rank_ + i) % ranks_;
        const Part p = part(chunk, call_.count);
        // The block for the rank d after the sender is number d - 1 in its staging buffer.
        const auto distance = static_cast<std::size_t>(ranks_ - i);
        const std::byte* const from =
            r == rank_ ? static_cast<const std::byte*>(call_.input) + (call_.block_start(r) + p.first) * size
                       : staging_buffers[static_cast<std::size_t>(r)] + p.count * size * (distance - 1);
        copy_to_output(output + (call_.block_start(r) + p.first) * size, from, p.count * size);
      }
      return;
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
