#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// The values that the Synchronizer itself sends along with an exchange. They are summed over the ranks.
struct Control {
  float has_data = 0;  ///< 1 unless the rank has run out of data
  /// How much the rank's gradient or replica counts; 0 if it has nothing new.
  float weight = 0;
  float stop = 0;  ///< 1 if the rank was asked to stop
  float vote = 0;  ///< 1 if the rank votes for an exchange, or within a replica for a further pass

  static constexpr std::size_t size = 4;

  std::span<float> values() { return {&has_data, size}; }
};

static_assert(sizeof(Control) == Control::size * sizeof(float));

/// A view of a gradient as it travels: the gradients of all parameters, the totals of the program, and a
/// Control.
class Payload {
 public:
  /// `values` has size_for(run) elements. The functions that access them need them in Run::workspace().
  Payload(const Run& run, std::span<float> values) : run_(run), values_(values) {}

  static std::size_t size_for(const Run& run) {
    return run.parameters.size() + run.options.totals + Control::size;
  }

  std::span<float> gradients() const { return values_.first(run_.parameters.size()); }

  std::span<float> totals() const { return values_.subspan(run_.parameters.size(), run_.options.totals); }

  /// Completes the payload before `ranks` ranks reduce it. Totals and control are sums even if gradients are
  /// averaged. On a GPU it leaves the control out, which must be announced instead.
  void seal(Control control, Rank ranks) const;
  Control control() const;
  void clear() const;

  /// Turns this rank's gradients into a local step. With Op::sum they are divided by the global
  /// batch, so they are multiplied by the number of ranks: the mean of all such steps is then a step of bsp,
  /// whatever the sizes of the batches. Unless Run::has_weighted_steps(), they become the mean over this
  /// rank's batch instead.
  void scale_for_own_step() const;
  /// Turns the result of a reduction in which only this fraction of the global batch took part into the mean
  /// over that part.
  void scale_for_fraction(float fraction) const;

 private:
  const Run& run_;
  std::span<float> values_;
};

/// Creates a Reducer whose buffer is a Payload: a parameter for each tensor, and a last one for the rest.
/// Without a codec, the gradients of bf16 parameters may cross nodes as bf16. Collective.
std::unique_ptr<Reducer> make_gradient_reducer(const Run& run, Communicator& communicator,
                                               std::string_view codec, std::string_view algorithm);

/// Returns the mean number of bits that such a Reducer sends for a parameter without a codec, provided that
/// all ranks have this rank's types. Not collective.
float bits_of_gradients(const Run& run, Communicator& communicator);

}  // namespace tutti::synchronizer
