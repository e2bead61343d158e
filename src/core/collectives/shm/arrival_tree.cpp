#include "collectives/shm/arrival_tree.hpp"

#include <algorithm>
#include <utility>

namespace tutti::collectives::shm {

std::vector<ArrivalTree::Meeting> ArrivalTree::path_of(Rank rank, std::span<const std::int32_t> caches) {
  // The members of a level, each given by its cache. Above the leaves, caches play no part.
  std::vector<std::int32_t> level(caches.begin(), caches.end());
  std::ranges::sort(level);
  const std::int32_t cache = caches[static_cast<std::size_t>(rank)];
  auto own = (std::ranges::lower_bound(level, cache) - level.begin()) +
             std::ranges::count(caches.first(static_cast<std::size_t>(rank)), cache);
  std::vector<Meeting> path;
  Rank counters = 0;  // each joins at least two members, so there are fewer counters than ranks
  while (level.size() > 1) {
    std::vector<std::int32_t> parents;
    const auto own_member = level.begin() + own;
    for (auto first = level.begin(); first != level.end(); parents.push_back(0)) {
      const auto limit = first + std::min<std::ptrdiff_t>(few_ranks, level.end() - first);
      const auto end = std::upper_bound(first, limit, *first);
      const Meeting meeting{counters, static_cast<std::uint64_t>(end - first)};
      if (meeting.members > 1) ++counters;
      if (first <= own_member && own_member < end) {
        own = std::ssize(parents);
        if (meeting.members > 1) path.push_back(meeting);
      }
      first = end;
    }
    level = std::move(parents);
  }
  return path;
}

void ArrivalTree::arrive(std::uint64_t operation, std::uint64_t signature_hash) const {
  std::uint64_t signatures = signature_hash << count_bits;
  for (const Meeting& meeting : path_) {
    std::atomic<std::uint64_t>& counter = controls_[static_cast<std::size_t>(meeting.number)]->meeting.value;
    const std::uint64_t sum = counter.fetch_add(signatures + 1, std::memory_order_acq_rel) + signatures + 1;
    if (sum % (1U << count_bits) != meeting.members) return;
    counter.store(0, std::memory_order_relaxed);
    signatures = sum - meeting.members;
  }
  release().signatures = signatures;
  release().operation.store(operation + 1, std::memory_order_release);
  release().doorbell.ring();
}

}  // namespace tutti::collectives::shm
