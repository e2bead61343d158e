#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

/// Lets a newcomer to a run with local steps get the global model without stopping the others.
///
/// Ranks that go on training send it snapshots of parts of the global model and the outer momentum, and then
/// a record of each exchange that changes those parts; membership/download.hpp carries these. The outer
/// optimizer treats each element by itself, so the newcomer can apply the records to any parts, and gets the
/// same bits. When it joins, a hash confirms that, and otherwise transfer_state() sends the arrays again. So
/// all of this saves time, but nothing depends on it.
///
/// A record must be about as small as the exchange was, or a newcomer on a slow link would fall ever further
/// behind. The sum that an owner has encoded consists of values that its codec can represent. So a record
/// encodes it again, and adds a correction for the bits that differ; see correction.hpp. A sparse sum without
/// owners needs only the correction.
namespace tutti::synchronizer {

class FragmentSum;

/// Whether a model is large enough that sending all of its state would hold up the others on a slow link.
inline bool is_worth_downloading(const Run& run) {
  return run.parameters.size() > std::size_t{1} << 17U;  // 2 MB with Adam
}

/// The source's side. `method` is the state of the method. If that has no global model, as in a plan of
/// `auto` with bsp, snapshots have the parameters, only so that the newcomer's link is measured.
void upload_snapshots(const Run& run, const State& method);
/// Call it before GlobalModel::move_by(). `sum` is the result of `fragment`, and not yet divided. It makes a
/// record only if a newcomer follows this rank, and sets ElasticRun::last_merge.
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
  explicit CatchUp(std::size_t parameters);

  /// Takes a snapshot or a record. A record leaves the parts alone that have its exchange already. Throws
  /// InvalidArgument if the message is damaged.
  void receive(std::string message);

  /// Returns the entries that lend_global_model() would return on the sources, or none. They are lent.
  const State& global_model() const { return global_model_; }

  /// Returns all that has arrived, and forgets it.
  CatchUp release() { return std::exchange(*this, CatchUp(parameters_)); }

 private:
  void copy_snapshot(const State& snapshot, base::Range range);

  std::size_t parameters_;
  State global_model_;
  /// For each part, the lowest Run::version from which an exchange can still be missing.
  std::vector<std::uint64_t> versions_;
};

}  // namespace tutti::synchronizer
