#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "collectives/aligned_bytes.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

class BackendContext;

/// The stages through which all hierarchical collectives of a communicator pass: down each inner level, along
/// the rail, and up each inner level. A call is cut into parts, which follow each other through the stages,
/// as do the parts of later calls. So the slow links stay busy while the fast ones work.
///
/// The ranks of a communicator must start their operations in the same order, however their timing differs.
/// Therefore each stage has a communicator of its own, and admits parts in the order of their tickets.
/// Tickets are drawn when calls are made, so they are equal on all ranks. A part waits only for its own
/// previous stage and for earlier tickets, which rules out a deadlock.
///
/// The caller of a collective draws tickets. All other functions need the progress lock.
class Pipeline {
 public:
  using Ticket = std::uint64_t;

  /// Memory for one part. It is reused, since fresh pages would cost more than the copies into them.
  struct Scratch {
    AlignedBytes memory;
    std::size_t bytes = 0;
  };

  /// `stages` has null where this rank takes no part. The communicators must outlive the object.
  explicit Pipeline(const std::vector<BackendContext*>& stages) {
    for (BackendContext* communicator : stages) stages_.push_back({communicator});
  }

  std::size_t stages() const { return stages_.size(); }

  BackendContext* communicator(std::size_t stage) const { return stages_[stage].communicator; }

  /// Returns the first of `count` new tickets. A part needs one for each call that it makes in a stage.
  Ticket draw(std::size_t count) { return std::exchange(next_ticket_, next_ticket_ + count); }

  /// Whether a part with `count` tickets may enter: it is the next one, and there will not be so many calls
  /// in flight that message tags repeat.
  bool is_turn_of(Ticket first, std::size_t count) const {
    return stages_.front().next == first &&
           (first == oldest_ || first + count <= oldest_ + transport::sequence_window);
  }

  /// Lets a part start a stage if it is its turn. Returns false otherwise.
  bool admit(std::size_t stage, Ticket first, std::size_t count);
  /// Notes that a part has passed all stages.
  void retire(Ticket first, std::size_t count);

  Scratch take_scratch(std::size_t bytes);
  void give_back(Scratch scratch);

 private:
  struct Stage {
    BackendContext* communicator = nullptr;
    Ticket next = 0;
  };

  std::vector<Stage> stages_;
  Ticket next_ticket_ = 0;
  Ticket oldest_ = 0;                         ///< the first ticket that is not retired
  std::map<Ticket, std::size_t> overtakers_;  ///< later ones that are, with their counts
  std::vector<Scratch> free_;                 ///< the least recently used first
};

}  // namespace tutti::collectives
