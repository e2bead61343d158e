#include "collectives/hierarchical/pipeline.hpp"

#include <algorithm>

namespace tutti::collectives {

bool Pipeline::admit(std::size_t stage, Ticket first, std::size_t count) {
  if (stages_[stage].next != first) return false;
  stages_[stage].next += count;
  return true;
}

void Pipeline::retire(Ticket first, std::size_t count) {
  overtakers_.emplace(first, count);
  while (!overtakers_.empty() && overtakers_.begin()->first == oldest_) {
    oldest_ += overtakers_.begin()->second;
    overtakers_.erase(overtakers_.begin());
  }
  // Enough for the parts in flight of one long call.
  constexpr std::size_t max_free = 12;
  if (free_.size() > max_free) free_.erase(free_.begin(), free_.end() - max_free);
}

Pipeline::Scratch Pipeline::take_scratch(std::size_t bytes) {
  const auto fits = std::ranges::find_if(
      free_, [bytes](const Scratch& each) { return each.bytes >= bytes && each.bytes / 2 <= bytes; });
  if (fits == free_.end()) return {AlignedBytes(bytes), bytes};
  Scratch scratch = std::move(*fits);
  free_.erase(fits);
  return scratch;
}

void Pipeline::give_back(Scratch scratch) {
  if (scratch.bytes > 0) free_.push_back(std::move(scratch));
}

}  // namespace tutti::collectives
