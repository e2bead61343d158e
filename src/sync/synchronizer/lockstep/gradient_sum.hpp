#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/cores.hpp"
#include "synchronizer/lockstep/lockstep.hpp"

namespace tutti::synchronizer {

/// Allreduces the Payload of a step over a communicator. As in DDP, each bucket is sent as soon as it is
/// ready, while backward continues.
class GradientSum : private base::NonCopyable {
 public:
  /// `reducer` must come from make_gradient_reducer() for the same `ranks`.
  GradientSum(const Run& run, Communicator& ranks, std::unique_ptr<Reducer> reducer);

  Reducer& reducer() { return *reducer_; }

  /// Whether each rank's gradient is the mean over its own batch. If so, send() multiplies the gradient by
  /// Control::weight, to account for unequal batch sizes.
  bool has_batch_means() const {
    return run_.options.reducer.op == Op::average && run_.options.reducer.shards == 0;
  }

  /// True from the first send() of a step until finish().
  bool is_sending() const { return passes_ > 0; }

  /// Lets send() and finish() of this step use `values` as the gradient of a parameter; see
  /// Stepper::borrow_gradient().
  void borrow(std::size_t parameter, std::span<float> values) { borrowed_[parameter] = {.values = values}; }

  /// Starts to reduce the gradient of a parameter. Collective.
  void send(std::size_t parameter, const Control& own);
  /// Sends the remaining gradients, and waits until the reduction has succeeded. Collective.
  void finish(const Control& own);

  /// Like Payload::scale_for_fraction(), but also for the borrowed gradients. Call it after finish().
  void scale_for_fraction(float fraction);

  /// An alternative to scale_for_fraction() that leaves the residuals of a codec as they are. It applies to
  /// all gradients that are sent from now on.
  void divide_before_sending(float fraction) { divisor_ = fraction > 0 ? fraction : 1; }

  /// Returns the sum of the norms of this rank's own gradients, if a SameDataCheck was due in this step. Call
  /// it after finish().
  std::optional<double> take_norm() { return std::exchange(norm_, std::nullopt); }

 private:
  struct OwnGradient {
    std::span<float> values = {};  ///< empty if the gradient is in the payload
    bool is_in_place = false;      ///< whether a codec works on the values, so that they need no copies
  };

  /// Copies a gradient between the program and the payload. Returns false if `checks` is set, and a value is
  /// not finite.
  bool copy(std::span<float> to, std::span<const float> from, bool checks) const;
  void return_borrowed();
  /// Counts a step with a bad gradient.
  bool is_warning_due();
  void report_if_not_finite();

  const Run& run_;
  Communicator& ranks_;
  base::Cores& cores_;
  std::unique_ptr<Reducer> reducer_;
  /// Which gradients of the current backward pass are ready. With fixed micro-batches (`shards`), a step has
  /// several passes.
  std::vector<bool> is_ready_;
  std::vector<OwnGradient> borrowed_;      ///< for each parameter, in the current step
  std::vector<std::span<float>> results_;  ///< the gradients that the last step has borrowed
  bool is_finishing_ = false;              ///< whether finish() is sending the remaining gradients
  std::size_t ready_count_ = 0;
  std::size_t passes_ = 0;         ///< backward passes of this step that have begun to send gradients
  workspace::FiniteCheck finite_;  ///< checks this rank's gradients before they are reduced
  float divisor_ = 1;
  std::uint64_t bad_steps_ = 0;
  std::optional<double> norm_;
};

/// Makes the ranks of a node or site act as one replica of local SGD, by averaging their gradients in every
/// step. This corresponds to running DDP inside each DiLoCo worker.
///
/// A step consists of *passes*, each of which averages one gradient. There are several passes if the program
/// calls Synchronizer::average_in_replica() more than once.
///
/// 1. Each pass has an Announcement within the replica, whose `vote` counts the ranks that contribute a
///    gradient. These ranks announce only when they send their first gradient, because the program may
///    withdraw the request until then.
/// 2. A rank that has no data, or has completed its own passes, waits for the announcement and contributes
///    zeros.
/// 3. An announcement without any vote ends the step. If any rank of the replica has data, all of its ranks
///    then take the optimizer step with the result of the last pass.
///
/// Invariant: the ranks of a replica have the same pace, so they skip the same steps.
///
/// The ranks of a replica need not be bit-identical. Each rank still sends its own delta, so an exchange
/// removes any difference between their parameters, and their optimizer states converge because they see the
/// same gradients. A run can therefore regroup its ranks without transferring state, and every rank keeps its
/// share of the compression work and of the network traffic.
class ReplicaGradient : private base::NonCopyable {
 public:
  /// Collective over `ranks`.
  ReplicaGradient(Run& run, Communicator& ranks);

  std::span<float> payload() { return sum_.reducer().buffer(); }

  bool is_sending() const { return sum_.is_sending(); }

  /// Begins a step, and returns whether any rank of the replica has data. `computes` is true if this rank
  /// will be asked for a gradient.
  bool open_step(bool has_data, bool computes);
  void ready(std::size_t parameter);

  /// Averages the gradient in payload() over the replica, in place. This is one pass.
  void average() { make_pass(true); }

  /// Runs the remaining passes of the step, and leaves the averaged gradient in payload(). Returns the mean
  /// of Run::relative_batch() over the ranks of the replica.
  float complete_step();
  /// Sets the pace of all ranks of the replica to the lowest pace among them.
  void agree_on_pace();

 private:
  Control own_control(bool has_gradient) const;
  /// Returns the announcement of the next pass, and starts it if necessary.
  Announcement& announce(bool has_gradient);
  void make_pass(bool has_gradient);

  Run& run_;
  Communicator& ranks_;
  GradientSum sum_;
  bool has_data_ = true;                      ///< whether this rank has data in the current step
  std::optional<Announcement> announcement_;  ///< of the next pass
  std::optional<float> mean_batch_;           ///< of the last pass; empty before the first pass of a step
  std::uint64_t counted_bytes_;               ///< bytes sent on `ranks_` that the statistics already include
};

}  // namespace tutti::synchronizer
