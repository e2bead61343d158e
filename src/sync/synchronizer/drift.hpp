#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string_view>

#include "synchronizer/tensors.hpp"

namespace tutti::synchronizer {

/// A count sketch of a replica (Charikar, Chen, Farach-Colton, Finding frequent items in data streams, 2002).
/// The distance between two sketches estimates the distance between their replicas to about 10 %, so replicas
/// can be compared without sending them.
struct Sketch {
  std::array<double, 64> sums = {};
  double squared_norm = 0;
  std::uint64_t is_included = 0;
};

/// Warns if the replicas differ although all ranks have received the same gradients. This usually means that
/// the program applies different updates on different ranks, a bug that the final averaging would hide. It is
/// not an error, because different devices or stochastic rounding also cause differences in correct programs.
/// Differences that fp32 rounding can explain are ignored.
///
/// The ranks compare hashes of their parameters in the fourth step after a start, a resume, a change of
/// members or a change of plan. If the hashes differ, the next step measures the distance with a Sketch. A
/// rank that has been without data is excluded, since it may have applied the gradients differently.
///
/// The parameters are read at the beginning of a step, because a program may perturb them until its optimizer
/// step, as sharpness-aware minimization does. The comparison follows the gradient allreduce of that step,
/// where the ranks wait for each other anyway.
class DriftCheck {
 public:
  /// Ranks that must have the same parameters.
  struct Group {
    Communicator& ranks;
    const Tensors& parameters;
    std::uint64_t step;
    std::string_view suffix = {};  ///< appended to the rank numbers in the warning
  };

  /// Schedules a comparison. `step` is the first step in which the ranks average their gradients.
  void begin(std::uint64_t step);

  bool has_begun() const { return first_step_.has_value(); }

  /// Suppresses the warning of the scheduled comparison, for a caller that handles has_drifted() itself.
  void expect_drift() { is_expected_ = true; }

  /// Call it in each step before the program computes its gradient.
  void before_step(const Group& group);
  /// Call it in each step directly after the gradient allreduce. Collective.
  void after_sum(const Group& group, bool has_data);

  /// The outcome of the scheduled comparison, which is the same on all ranks. Empty before that comparison.
  std::optional<bool> has_drifted() const { return has_drifted_; }

  /// Compares the replicas now, and warns if they differ. Call it before they are averaged. An earlier
  /// warning is repeated only if `is_final` is set. Collective.
  void report(const Group& group, bool is_final);

 private:
  /// These two are collective.
  bool hashes_differ(const Group& group, std::uint64_t own) const;
  void warn(const Group& group, const Sketch& own);

  std::optional<std::uint64_t> hash_;  ///< set from before_step() to after_sum(), as is `sketch_`
  std::optional<Sketch> sketch_;
  bool needs_sketch_ = false;
  std::optional<std::uint64_t> first_step_;  ///< empty before begin()
  std::optional<bool> has_drifted_;
  bool is_included_ = true;
  bool is_expected_ = false;
  bool has_warned_ = false;
};

}  // namespace tutti::synchronizer
