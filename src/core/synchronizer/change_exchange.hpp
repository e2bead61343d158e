#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/range.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// Averages replicas by exchanging their changes since the last common model, the center. Changes are small
/// and add up, so a codec with error feedback can compress them, which it cannot do with parameters.
///
/// The model is cut into fragments of equal size, of which at most one is in flight:
/// 1. start() sends `replica - base` through the Reducer of the fragment. The base is the center, as the
///    program's tensors hold it. If they round, as bf16 does, the rounding error would otherwise count as
///    a change.
/// 2. The program goes on training for `delay` steps.
/// 3. merge() moves the center by the mean change, through the outer optimizer. The replica is reset to the
///    new center plus its local updates since start(), which the next exchange will send.
///
/// Invariant: all ranks have the same center, since it is computed from reduced values only.
///
/// Fragments and delay are those of Streaming DiLoCo (Douillard et al., 2025), which mixes the center with
/// the replica instead of keeping the steps.
class ChangeExchange : private base::NonCopyable {
 public:
  /// `center` must have been started with its own copy of the parameters. Collective.
  ChangeExchange(Run& run, methods::Center& center, std::size_t fragments);

  std::size_t fragments() const { return fragments_.size(); }

  /// The step after which a fragment was last sent.
  std::uint64_t sent_at(std::size_t fragment) const { return fragments_[fragment].sent_at; }

  /// Starts exchanging a fragment, which is to be merged after the step `due`. Collective.
  void start(std::size_t fragment, std::uint64_t due);

  bool needs_contributors() const { return flight_ && !flight_->contributors; }

  /// Sets the number of ranks that had changed the fragment in flight. The others do not dilute the mean.
  void set_contributors(std::uint64_t contributors) { flight_->contributors = contributors; }

  /// The step after which the fragment in flight is to be merged. Empty if there is none.
  std::optional<std::uint64_t> due() const { return flight_ ? std::optional(flight_->due) : std::nullopt; }

  /// Waits for the fragment in flight, if there is one, without merging it. A Reducer may make blocking calls
  /// when it finishes, so all ranks must call this before they start any other collective.
  void await();
  void merge();

  void save(State& own);
  /// See Stepper::save_portable(). The replica still contains the change of a fragment in flight, so only the
  /// residual of that fragment is lost.
  void save_portable(State& own);
  /// Collective.
  void restore(const State& state);

 private:
  struct Fragment {
    base::Range range;
    std::unique_ptr<Reducer> reducer;  ///< its buffer has the elements of `range`, in order
    std::size_t slices = 0;            ///< parameters of the reducer
    std::uint64_t sent_at = 0;
    std::uint64_t exchanges = 0;
  };

  struct Flight {
    std::size_t fragment = 0;
    std::uint64_t due = 0;
    std::uint64_t sent_before = 0;      ///< Fragment::sent_at without this exchange
    std::optional<Seconds> began = {};  ///< empty if it was restored
    std::optional<std::uint64_t> contributors = {};
    bool has_arrived = false;
  };

  /// Whether the base of the changes is `rounded_center_`.
  bool rounds_center() const { return !rounded_center_.empty(); }

  /// Saves the base of the changes, when each fragment was sent, and its codec. `unsent` counts as never
  /// sent.
  void save_progress(State& own, std::optional<std::size_t> unsent) const;
  void restore_arrays(const State& state);
  void restore_codec(std::size_t fragment, const State& state);

  Run& run_;
  methods::Center& center_;
  std::vector<Fragment> fragments_;
  std::optional<Flight> flight_;
  std::vector<float> sent_;            ///< the fragment in flight as it was at start(); empty without a delay
  std::vector<float> rounded_center_;  ///< empty unless Run::may_round
};

}  // namespace tutti::synchronizer
