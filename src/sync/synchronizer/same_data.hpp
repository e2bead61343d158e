#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "tutti/communicator.hpp"

namespace tutti::synchronizer {

/// Warns a member of an elastic run that trains on the same batches as another one, and so adds nothing.
/// Members are started one by one, usually with the same script, and no launcher gives them different seeds.
///
/// Equal models and batches give gradients and deltas with equal norms. Among many members, two norms can be
/// equal by chance, so only the same pair in several comparisons in a row counts.
class SameDataCheck {
 public:
  /// Whether bsp compares the gradients of the current step. That costs a pass over them and a round
  /// trip, so it becomes rare. Local SGD has the norms anyway, in each exchange.
  bool is_due() const;

  void count_step() { ++step_; }

  /// `norms` has one for each rank of `group`. The higher rank of a pair warns, once in a generation.
  void compare(Communicator& group, std::span<const double> norms);

 private:
  std::uint64_t step_ = 1;    ///< of bsp in this generation
  std::vector<int> matches_;  ///< in a row, with each lower rank
  bool has_warned_ = false;
};

}  // namespace tutti::synchronizer
