#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>

#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

/// Lets a newcomer to a run with local steps get the global model without stopping the others.
///
/// A rank that goes on training sends it a snapshot of the global model and the outer momentum, and then a
/// record of each exchange that it merges; membership/download.hpp carries these. The newcomer applies the
/// records with the same outer optimizer, so it has the same bits. When it joins, a hash confirms that, and
/// otherwise transfer_state() sends the arrays again. So all of this saves time, but nothing depends on it.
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

/// The source's side. `method` is the state of the method. If that has no global model, as in a plan of
/// `auto` with bsp, the snapshot has the parameters, only so that the newcomer's link is measured.
void upload_snapshot(const Run& run, const State& method);
/// Gives the newcomers that follow this rank a new snapshot, since the run has just got a global model.
void upload_first_global_model(const Run& run, const State& method);
/// Call these before GlobalModel::merge() and GlobalModel::move_by(). `sum` is the result of `fragment`, and
/// not yet divided. They make a record only if a newcomer follows this rank, and set ElasticRun::last_merge.
void upload_mean(const Run& run, const methods::GlobalModel& global_model, std::span<const float> mean);
void upload_deltas(Run& run, const methods::GlobalModel& global_model, const FragmentSum& fragment,
                   std::span<const float> sum, double divisor,
                   const methods::GlobalModel::Exchange& exchange);

/// Returns the record of LastMerge::sum.
std::string record_of_sum(const State& sum, Workspace* gpu);

/// Returns a hash of the entries of lend_global_model(), computed where they are; 0 if there are none. The
/// arrays may be a fragment from the element `first` on. The hashes of all fragments add up to that of the
/// whole.
std::uint64_t hash_of_global_model(const State& arrays, Workspace* gpu, std::size_t first = 0);

/// Applies a record to a copy of the one fragment that it changes, on a rank on which that exchange has
/// failed.
class MissedMerge {
 public:
  /// `global_model` has the entries of lend_global_model(). Throws InvalidArgument if the record is damaged.
  MissedMerge(const Run& run, std::string record, const State& global_model);

  /// What commit() will add to hash_of_global_model().
  std::uint64_t change_of_hash() const { return change_of_hash_; }

  /// Writes the fragment to the global model.
  void commit() const;

 private:
  methods::GlobalModel::Memory whole_;
  methods::GlobalModel fragment_;
  std::size_t first_ = 0;
  std::uint64_t change_of_hash_ = 0;
};

/// The newcomer's side.
class CatchUp {
 public:
  explicit CatchUp(std::size_t parameters) : parameters_(parameters) {}

  /// Throws InvalidArgument if the message is damaged.
  void receive(std::string message);

  /// Returns the entries that lend_global_model() would return on the source, or none, and forgets them.
  State release() { return std::exchange(global_model_, {}); }

 private:
  std::size_t parameters_;
  State global_model_;  ///< in the memory in which the snapshot has arrived
};

}  // namespace tutti::synchronizer
