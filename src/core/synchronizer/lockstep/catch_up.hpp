#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <utility>

#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

/// Lets a newcomer to a run with local steps get the center without stopping the others.
///
/// A rank that goes on training sends it a snapshot of the center and the outer momentum, and then a record
/// of each exchange that it merges; membership/download.hpp carries these. The newcomer applies the records
/// with the same outer optimizer, so it has the same bits. When it joins, a hash confirms that, and otherwise
/// transfer_state() sends the arrays again. So all of this saves time, but nothing depends on it.
///
/// A record must be as small as the exchange was, or a newcomer on a slow link would fall ever further
/// behind. The sum that an owner has encoded consists of values that its codec can represent. So a record
/// encodes it again, and adds the bits in which that differs, which are mostly none. The sums of sparse
/// codecs are mostly zeros, and need no more than that second part.
namespace tutti::synchronizer {

class FragmentSum;

/// Whether a model is large enough that sending all of its state would hold up the others on a slow link.
inline bool is_worth_downloading(const Run& run) {
  return run.parameters.size() > std::size_t{1} << 17U;  // 2 MB with Adam
}

/// The source's side. `method` is the state of the method. If that has no center, as in a plan of `auto` with
/// bsp, the snapshot has the parameters, only so that the newcomer's link is measured.
void upload_snapshot(const Run& run, const State& method);
/// Gives the newcomers that follow this rank a new snapshot, since the run has just got a center.
void upload_first_center(const Run& run, const State& method);
/// Call these before Center::merge() and Center::move_by(). `sum` is the result of `fragment`, and not yet
/// divided. They make a record only if a newcomer follows this rank, or for Run::last_merge.
void upload_mean(const Run& run, const methods::Center& center, std::span<const float> mean);
void upload_changes(Run& run, const methods::Center& center, const FragmentSum& fragment,
                    std::span<const float> sum, double divisor, const methods::Center::Exchange& exchange);

/// Returns the entries of a center, as save_center() writes them, after the exchange of a record.
State center_after(std::string record, const State& center, std::size_t parameters);

/// The newcomer's side.
class CatchUp {
 public:
  explicit CatchUp(std::size_t parameters, State snapshot = {})
      : parameters_(parameters), snapshot_(std::move(snapshot)) {}

  /// Throws InvalidArgument if the message is damaged.
  void receive(std::string message);
  /// Returns the entries that save_center() would write on the source, or none, and forgets them.
  State take_center();

 private:
  /// Returns the center, with these options. The method `auto` changes them with its plan.
  methods::Center& center_with(const methods::Center::Options& options);

  std::size_t parameters_;
  State snapshot_;  ///< until the first record tells the options
  std::optional<methods::Center> center_;
};

}  // namespace tutti::synchronizer
