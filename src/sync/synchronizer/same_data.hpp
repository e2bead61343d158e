#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "tutti/communicator.hpp"

namespace tutti::synchronizer {

/// Warns if a member of an elastic run trains on the same batches as another member, and so contributes
/// nothing. This mistake is easy to make: members usually run the same script, and no launcher gives them
/// different seeds.
///
/// With equal models and batches, gradients and deltas have equal norms. Among many members, two norms can
/// also be equal by chance, so the same two members must match in several consecutive comparisons.
class SameDataCheck {
 public:
  /// Whether bsp should compare the gradient norms in the current step. A comparison costs a pass over the
  /// gradients and a round trip, so the intervals double. Local SGD compares in every exchange, since it has
  /// the norms anyway.
  bool is_due() const;

  void count_step() { ++step_; }

  /// `norms` has one element per rank of `group`. The higher rank of a matching pair warns, at most once per
  /// generation.
  void compare(Communicator& group, std::span<const double> norms);

 private:
  std::uint64_t step_ = 1;    ///< counts the steps of bsp in this generation
  std::vector<int> matches_;  ///< for each lower rank, the number of consecutive matches
  bool has_warned_ = false;
};

}  // namespace tutti::synchronizer
