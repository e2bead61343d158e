#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string_view>

#include "synchronizer/tensors.hpp"

namespace tutti::synchronizer {

/// A count sketch of a replica (Charikar, Chen, Farach-Colton, Finding frequent items in data streams, 2002).
/// The distance between two sketches estimates that between their replicas within about 10 %, so no model
/// has to cross the network.
struct Sketch {
  std::array<double, 64> sums = {};
  double squared_norm = 0;
  std::uint64_t is_included = 0;
};

/// Warns if the replicas differ although all ranks have received the same gradients. The program has then
/// applied something else, and the average at the end of the run would hide that. The check only warns, since
/// unlike devices and stochastic rounding cause differences in correct programs too. It ignores differences
/// that the rounding of fp32 explains, as after a perturbation of the weights that is taken back.
///
/// The ranks compare hashes in the fourth step after a start, a resume, a change of members or a change of
/// plan. A rank that has been without data is left out, since it may have applied the gradients differently.
///
/// The parameters are read at the beginning of a step, since a program may perturb them until its optimizer
/// step, as sharpness-aware minimization does. They are compared after the sum of that step, where the ranks
/// wait for each other anyway. If the hashes differ, the next step measures the distance in the same way.
class DriftCheck {
 public:
  /// Ranks that must have the same parameters.
  struct Group {
    Communicator& ranks;
    const Tensors& parameters;
    std::uint64_t step;
    std::string_view suffix = {};  ///< follows the numbers of ranks in the warning
  };

  /// Schedules the comparison for steps of bsp that begin now.
  void begin(std::uint64_t step);

  bool has_begun() const { return first_step_.has_value(); }

  /// Keeps the scheduled comparison from warning, for a caller that acts on has_drifted() itself.
  void expect_drift() { is_expected_ = true; }

  /// Call it in each step before the program computes its gradient.
  void before_step(const Group& group);
  /// Call it in each step after the gradients have been added up, where the ranks have just met. Collective.
  void after_sum(const Group& group, bool has_data);

  /// The outcome of the scheduled comparison, which is the same on all ranks. Empty before that comparison.
  std::optional<bool> has_drifted() const { return has_drifted_; }

  /// Call it before parameters that differ are averaged. It warns once, and again if `is_final`. Collective.
  void report(const Group& group, bool is_final);

 private:
  /// These two are collective.
  bool hashes_differ(const Group& group, std::uint64_t own) const;
  void warn(const Group& group, const Sketch& own);

  std::optional<std::uint64_t> hash_;  ///< from before_step() until after_sum(), like `sketch_`
  std::optional<Sketch> sketch_;
  bool needs_sketch_ = false;
  std::optional<std::uint64_t> first_step_;  ///< empty before begin()
  std::optional<bool> has_drifted_;
  bool is_included_ = true;
  bool is_expected_ = false;
  bool has_warned_ = false;
};

}  // namespace tutti::synchronizer
