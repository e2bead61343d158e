#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// The control values that the Synchronizer adds to an exchange. They are summed over the ranks.
struct Control {
  float has_data = 0;  ///< 1 unless the rank has run out of data
  /// The weight of the rank's gradient or replica in the mean; 0 if the rank has nothing new to contribute.
  float weight = 0;
  float stop = 0;  ///< 1 if the rank was asked to stop
  float vote = 0;  ///< 1 if the rank votes for an exchange, or within a replica for a further pass

  static constexpr std::size_t size = 4;

  std::span<float> values() { return {&has_data, size}; }
};

static_assert(sizeof(Control) == Control::size * sizeof(float));

/// A view of the buffer that is reduced in a step. It holds the gradients of all parameters, then the
/// program's totals (summed scalars such as the loss), and then a Control.
class Payload {
 public:
  /// `values` has size_for(run) elements. Functions that access the values require them in Run::workspace().
  Payload(const Run& run, std::span<float> values) : run_(run), values_(values) {}

  static std::size_t size_for(const Run& run) {
    return run.parameters.size() + run.options.totals + Control::size;
  }

  std::span<float> gradients() const { return values_.first(run_.parameters.size()); }

  std::span<float> totals() const { return values_.subspan(run_.parameters.size(), run_.options.totals); }

  /// Prepares the payload for a reduction over `ranks` ranks. It writes the Control, and scales it and the
  /// totals so that they come out as sums even if the reduction averages. On a GPU the Control is not
  /// written, and the caller must send it in an announcement instead.
  void seal(Control control, Rank ranks) const;
  Control control() const;
  void clear() const;

  /// Scales this rank's gradients for a local step. This is needed only with Op::sum, where the program has
  /// divided them by the global batch size. They are multiplied by the number of ranks, so that the mean of
  /// all local steps equals a step of bsp even if the batch sizes differ. If Run::has_weighted_steps() is
  /// false, they are scaled to the mean over this rank's batch instead.
  void scale_for_own_step() const;
  /// Rescales the result of a reduction to which only `fraction` of the global batch has contributed, so that
  /// it becomes the mean over the samples that have contributed.
  void scale_for_fraction(float fraction) const;

 private:
  const Run& run_;
  std::span<float> values_;
};

/// Creates a Reducer whose buffer is a Payload. The totals and the Control form one extra parameter at the
/// end. Without a codec, the gradients of bf16 parameters may be sent between nodes as bf16. Collective.
std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator,
                                               std::string_view codec, std::string_view algorithm);

/// Returns the mean number of bits per parameter that make_gradient_reducer()'s Reducer sends without a
/// codec. It assumes that all ranks have the same parameter types as this rank. Not collective.
float bits_of_gradients(const Run& run, Communicator& communicator);

}  // namespace tutti::synchronizer
