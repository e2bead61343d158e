#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "synchronizer/lockstep/lockstep.hpp"

namespace tutti::synchronizer {

/// Reduces the Payload of a step over a communicator, bucket by bucket while backward continues.
class GradientSum : private base::NonCopyable {
 public:
  /// `reducer` is a result of make_gradient_reducer() for `ranks`.
  GradientSum(const Run& run, Communicator& ranks, std::unique_ptr<Reducer> reducer);

  Reducer& reducer() { return *reducer_; }

  /// Whether a gradient is the mean over its rank's batch. It is then multiplied by Control::weight.
  bool has_batch_means() const {
    return run_.options.reducer.op == Op::average && run_.options.reducer.shards == 0;
  }

  /// True from the first send() of a step until finish().
  bool is_sending() const { return passes_ > 0; }

  /// Starts to reduce the gradient of a parameter. Collective.
  void send(std::size_t parameter, const Control& own);
  /// Sends the remaining gradients, and waits until the reduction has succeeded. Collective.
  void finish(const Control& own);

  /// After finish() of a step in which a SameDataCheck is due: the sum of the norms of this rank's own
  /// gradients.
  std::optional<double> take_norm() { return std::exchange(norm_, std::nullopt); }

 private:
  void report_if_not_finite();

  const Run& run_;
  Communicator& ranks_;
  std::unique_ptr<Reducer> reducer_;
  /// Which gradients of the current backward pass are ready. With shards, a step has several passes.
  std::vector<bool> is_ready_;
  std::size_t ready_count_ = 0;
  std::size_t passes_ = 0;         ///< backward passes of this step that have begun to send gradients
  workspace::FiniteCheck finite_;  ///< of this rank's gradients
  std::uint64_t bad_steps_ = 0;
  std::optional<double> norm_;
};

/// Makes the ranks of a node or site one replica of local SGD, by averaging their gradients in each step.
///
/// A step consists of *passes*, each of which averages one gradient. It has several if the program calls
/// Synchronizer::average_in_replica() more than once.
///
/// 1. Each pass has an Announcement within the replica, whose `vote` counts the ranks that bring a gradient.
///    These ranks make it with their first send, since the program may still withdraw the request.
/// 2. A rank without data, or one that has completed its own passes, waits for the announcement and adds
///    zeros.
/// 3. An announcement without a vote ends the step. All ranks then take the optimizer step with the result of
///    the last pass, as long as any of them has data.
///
/// Invariant: the ranks of a replica have the same pace, and so skip the same steps.
///
/// They need not have the same bits. Each rank still sends its own delta, so an exchange removes differences
/// between their parameters, and the same gradients soon give them the same optimizer state. A run can thus
/// regroup its ranks without a transfer, and all of them keep their share of the codec's work and of the
/// links.
class ReplicaGradient : private base::NonCopyable {
 public:
  /// Collective over `ranks`.
  ReplicaGradient(Run& run, Communicator& ranks);

  std::span<float> payload() { return sum_.reducer().buffer(); }

  bool is_sending() const { return sum_.is_sending(); }

  /// Returns whether any rank of the replica has data. `computes` is whether this one gets a request for a
  /// gradient.
  bool open_step(bool has_data, bool computes);
  void ready(std::size_t parameter);

  /// Makes a pass with the gradient in payload(), and leaves the mean there.
  void average() { make_pass(true); }

  /// Makes the remaining passes of the step, and leaves its gradient in payload(). Returns the mean
  /// Run::relative_batch() of the replica's ranks.
  float complete_step();
  /// Gives all ranks the lowest pace that any of them has.
  void agree_on_pace();

 private:
  Control own_control(bool has_gradient) const;
  /// Returns the announcement of the next pass, and starts it if necessary.
  Announcement& announce(bool has_gradient);
  void make_pass(bool has_gradient);

  Run& run_;
  Communicator& ranks_;
  GradientSum sum_;
  bool has_data_ = true;                      ///< this rank, in the current step
  std::optional<Announcement> announcement_;  ///< of the next pass
  std::optional<float> mean_batch_;           ///< of the last pass; empty before the first pass of a step
  std::uint64_t counted_bytes_;               ///< the traffic of `ranks_` that the statistics include
};

}  // namespace tutti::synchronizer
