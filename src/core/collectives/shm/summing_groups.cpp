#include "collectives/shm/summing_groups.hpp"

#include <algorithm>

#include "collectives/thresholds.hpp"

namespace tutti::collectives::shm {
namespace {

/// The slices of larger groups would be shorter than a page.
constexpr std::size_t largest_group = 16;
/// From this number of ranks on, the same is true of a reduction without groups by a wide margin. Groups then
/// pay even within one cache.
constexpr std::size_t ranks_with_short_slices = 32;

bool shares_caches(std::span<const std::int32_t> caches, std::size_t size) {
  for (std::size_t r = 0; r < caches.size(); ++r) {
    if (caches[r] != caches[r - r % size]) return false;
  }
  return true;
}

}  // namespace

Rank SummingGroups::size_for(std::span<const std::int32_t> caches) {
  const std::size_t ranks = caches.size();
  if (ranks <= few_ranks || (ranks < ranks_with_short_slices && shares_caches(caches, ranks))) return 1;
  std::size_t largest = largest_group;
  while (largest == ranks || ranks % largest != 0) largest /= 2;
  std::size_t size = largest;
  while (!shares_caches(caches, size)) size /= 2;
  // A launcher may place consecutive ranks on different sockets.
  return static_cast<Rank>(size == 1 && ranks >= ranks_with_short_slices ? largest : size);
}

std::size_t SummingGroups::chunk_elements(std::size_t buffer_bytes, std::size_t element_bytes,
                                          std::size_t sum_bytes) const {
  const auto whole_lines = [](std::size_t elements) { return elements / line_elements * line_elements; };
  const auto members = static_cast<std::size_t>(size_);
  // The second term is for tiny buffers, in which not every member can have a slice.
  return std::max(members * whole_lines(buffer_bytes / (members * element_bytes + sum_bytes)),
                  whole_lines(buffer_bytes / (element_bytes + sum_bytes)));
}

Part SummingGroups::piece(Rank rank, std::uint64_t chunk, std::size_t elements) const {
  const Rank turn = static_cast<Rank>(chunk % static_cast<std::uint64_t>(count_));
  const Rank index = (rank / size_ + (rank % size_ + turn) * pieces_) % count_;
  if (index >= pieces_) return {};
  const Part whole = slice(rank, elements);
  const Part part = slice_of(whole.count, index, pieces_);
  return {whole.first + part.first, part.count};
}

}  // namespace tutti::collectives::shm
