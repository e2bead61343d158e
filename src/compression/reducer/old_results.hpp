#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "workspace/workspace.hpp"

namespace tutti::reducer {

/// Finds out whether the view of a gradient still holds the result of the last step. If a gradient is not
/// ready, this tells an unused parameter from a gradient that the program has written.
///
/// A copy or a hash of all results would cost a pass over the buffer in every step, so only a few values of
/// each are kept. These suffice if one of them is not zero, since a program that writes a gradient must
/// overwrite or zero the whole view. In host memory, the sample therefore begins at the first value that is
/// not zero, however sparse the result is. A sample of zeros proves nothing, and never matches.
///
/// A result may be scaled down in place before the next step begins, as gradient clipping does.
class OldResults {
 public:
  /// `views` has an element for each parameter, in the memory of `workspace`, which must outlive this object.
  OldResults(workspace::Workspace& workspace, std::vector<std::span<const float>> views);

  /// Samples the results at the end of a step. Does not wait for a GPU.
  void end_step();
  /// Samples the views again, unless it has done so since end_step(). Call it before any bucket starts. Does
  /// not wait for a GPU.
  void begin_step();

  /// Whether the last result of a parameter is known to have been all zeros.
  bool was_zero(std::size_t parameter) const { return firsts_[parameter] == views_[parameter].size(); }

  /// Whether the view of a parameter is known to hold the last result. Call it after begin_step(). On a GPU
  /// it waits for the stream.
  bool is_in_view(std::size_t parameter);

 private:
  /// When a sample is taken.
  enum class Moment : std::uint8_t { end_of_step, begin_of_step, now };

  std::span<float> sample_at(Moment moment, std::size_t parameter) const;
  /// Samples the parameters from `first` up to, but not including, `last`.
  void take_samples(Moment moment, std::size_t first, std::size_t last);

  workspace::Workspace& workspace_;
  std::vector<std::span<const float>> views_;
  std::vector<std::size_t> firsts_;  ///< for each view, the element at which its sample begins
  workspace::Array<float> samples_;
  std::vector<simd::Copy> copies_;  ///< kept for its capacity
  bool has_begun_ = true;
};

}  // namespace tutti::reducer
