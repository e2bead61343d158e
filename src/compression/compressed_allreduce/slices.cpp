#include <algorithm>
#include <utility>

#include "compressed_allreduce/compressed_allreduce.hpp"

namespace tutti::compressed_allreduce {

namespace {

/// Where slice `r` of `ranks` begins in the bucket: an even split, less `shift` elements, rounded up to the
/// next block or parameter boundary.
std::size_t border(std::span<const ParameterSlice> whole, std::size_t size, Rank r, Rank ranks,
                   std::size_t block, std::size_t shift) {
  const std::size_t even = size * static_cast<std::size_t>(r) / static_cast<std::size_t>(ranks);
  const std::size_t wanted = whole.front().at + even - std::min(even, shift);
  for (const ParameterSlice& run : whole) {
    if (wanted > run.at + run.count) continue;
    const std::size_t inside = wanted <= run.at ? 0 : wanted - run.at;
    return run.at + std::min<std::size_t>((inside + block - 1) / block * block, run.count);
  }
  return whole.front().at + size;
}

}  // namespace

std::vector<std::vector<ParameterSlice>> slices_of(std::span<const ParameterSlice> whole, Rank ranks,
                                                   std::size_t block, std::size_t shift) {
  std::vector<std::vector<ParameterSlice>> slices(static_cast<std::size_t>(ranks));
  if (whole.empty()) return slices;
  const std::size_t begin = whole.front().at;
  const std::size_t size = whole.back().at + whole.back().count - begin;
  for (Rank r = 0; r < ranks; ++r) {
    const std::size_t first = r == 0 ? begin : border(whole, size, r, ranks, block, shift);
    const std::size_t last = r + 1 == ranks ? begin + size : border(whole, size, r + 1, ranks, block, shift);
    for (const ParameterSlice& run : whole) {
      const std::size_t from = std::max(first, run.at);
      const std::size_t to = std::min<std::size_t>(last, run.at + run.count);
      if (from >= to) continue;
      slices[static_cast<std::size_t>(r)].push_back({.parameter = run.parameter,
                                                     .offset = run.offset + (from - run.at),
                                                     .count = to - from,
                                                     .size = run.size,
                                                     .at = from,
                                                     .rows = run.rows});
    }
  }
  return slices;
}

base::Range Chunk::range() const {
  return runs.empty() ? base::Range{} : base::Range{runs.front().at, runs.back().at + runs.back().count};
}

std::vector<std::size_t> Chunk::bounds() const {
  std::vector<std::size_t> bounds{range().first};
  for (const std::vector<ParameterSlice>& share : shares)
    bounds.push_back(share.empty() ? bounds.back() : share.back().at + share.back().count);
  return bounds;
}

std::span<const std::vector<ParameterSlice>> Chunk::slices_of_share(std::size_t share) const {
  const std::size_t top_groups = slices.size() / shares.size();
  return std::span(slices).subspan(share * top_groups, top_groups);
}

std::span<const ParameterSlice> Chunk::slice_of(Rank rank, const collectives::Topology& topology) const {
  if (slices.empty()) return {};
  if (shares.empty()) return slices[static_cast<std::size_t>(rank)];
  if (!topology.has_share(rank)) return {};
  return slices_of_share(topology.first_share(
      rank, topology.inner.size()))[static_cast<std::size_t>(topology.top_group_of(rank))];
}

Chunk chunk_of(std::vector<ParameterSlice> runs, const Codec& codec, Rank ranks) {
  Chunk chunk{std::move(runs)};
  if (codec.aggregation() == Aggregation::by_owner)
    chunk.slices = slices_of(chunk.runs, ranks, codec.block());
  return chunk;
}

}  // namespace tutti::compressed_allreduce
