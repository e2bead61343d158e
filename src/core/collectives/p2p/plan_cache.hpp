#pragma once

#include <algorithm>
#include <list>
#include <memory>
#include <vector>

#include "collectives/call.hpp"
#include "collectives/p2p/plan.hpp"

namespace tutti::collectives {

/// Compiled plans of a communicator. The key contains everything that the plan and the selection of its
/// algorithm depend on, so repeated calls need neither. If the cache is full, the least recently used plan is
/// removed.
class PlanCache {
 public:
  /// The plan for an equal call, or null.
  std::shared_ptr<const Plan> find(const Call& call, bool in_place) {
    const auto known = std::find_if(entries_.begin(), entries_.end(),
                                    [&](const Entry& entry) { return entry.serves(call, in_place); });
    if (known == entries_.end()) return nullptr;
    entries_.splice(entries_.begin(), entries_, known);
    return entries_.front().plan;
  }

  void insert(const Call& call, bool in_place, std::shared_ptr<const Plan> plan) {
    Entry entry{call, {call.counts.begin(), call.counts.end()}, in_place, std::move(plan)};
    entries_.push_front(std::move(entry));
    if (entries_.size() > limit) entries_.pop_back();
  }

 private:
  static constexpr std::size_t limit = 256;

  struct Entry {
    Call call;  ///< its pointers, spans and names are dangling; `counts` replaces Call::counts
    std::vector<std::size_t> counts;
    bool in_place;
    std::shared_ptr<const Plan> plan;

    /// Whether the plan can execute another call.
    bool serves(const Call& other, bool other_in_place) const {
      return call.collective == other.collective && call.count == other.count && call.type == other.type &&
             call.op == other.op && call.root == other.root && call.prescale == other.prescale &&
             call.order == other.order && call.partial_input == other.partial_input &&
             call.partial_output == other.partial_output && call.contributors == other.contributors &&
             in_place == other_in_place && call.algorithm == other.algorithm &&
             call.link_use == other.link_use &&
             std::equal(counts.begin(), counts.end(), other.counts.begin(), other.counts.end());
    }
  };

  std::list<Entry> entries_;  ///< most recently used first
};

}  // namespace tutti::collectives
