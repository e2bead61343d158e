#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string_view>

#include "base/non_copyable.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// How the replicas make up the averaged model.
struct AveragedModel {
  bool has_parameters = false;  ///< whether the stepper has written them; otherwise they are to be averaged
  bool includes_this_rank = true;
  Rank left_out = 0;  ///< number of diverged replicas
};

/// Runs the policy of one phase. A step has at most one gradient and then at most one update, so
/// Synchronizer::next() cuts it into three calls:
///
///     begin_step()  →  [program computes]  →  after_gradient()  →  [program updates]  →  after_update()
///
/// Each of the first two may return any request, or nothing if the step is over. When `run.step` reaches
/// `until`, or `run.stopped` or `run.out_of_data` is set, that must be so on all ranks, and none may need
/// another call.
class Stepper : private base::NonCopyable {
 public:
  virtual ~Stepper() = default;

  /// Begins at the current parameters. Either this or restore() is the first call.
  virtual void begin() {}

  /// A rank without data is never asked for a gradient.
  virtual std::optional<Request> begin_step(std::uint64_t until, bool has_data) = 0;
  /// `is_computed` is false if the program has given the gradient up, after is_late().
  virtual std::optional<Request> after_gradient(std::uint64_t until, bool is_computed) = 0;
  virtual void after_update(std::uint64_t until) = 0;

  /// The memory behind Synchronizer::gradients() and totals(), for the open request.
  virtual std::span<float> payload() = 0;

  /// Answers the open request with a payload that was computed before this stepper existed.
  virtual void set_payload(const Array<float>& computed) {
    computed.workspace().copy_and_wait<float>(payload().data(), computed.span());
  }

  /// `parameter` counts only parameters, not other tensors.
  virtual void ready(std::size_t /*parameter*/) {}

  /// See Synchronizer::average_in_replica(). Only for a request whose `replica_ranks` exceeds 1.
  virtual void average_in_replica() {}

  /// Whether gradients of the open step are being reduced already, so that it cannot be withdrawn.
  virtual bool is_sending() const { return false; }

  /// See Synchronizer::is_late(). Empty if no gradient is ever given up; it has not waited then.
  virtual std::optional<bool> is_late(Seconds /*wait*/) { return {}; }

  /// Passes Run::stop_requested on, if the other ranks can learn it before the next exchange.
  virtual void request_stop() {}

  /// Finds the replicas that count for the averaged model. If the method has a way of its own to average
  /// their parameters, it writes that mean, and calls `before_writing` first. Collective, at a
  /// synchronization point.
  virtual AveragedModel write_averaged_parameters(const std::function<void()>& /*before_writing*/) {
    return {};
  }

  /// Flushes deltas that have not been exchanged yet. Collective, at a synchronization point.
  virtual void finish() {}

  /// Ends the rounds in the background without using their results, so that the stepper can be destroyed.
  /// Collective.
  virtual void close() {}

  /// The Reducer of the gradients, for its codec state; null if there is none. Throws InvalidArgument while
  /// another thread uses it.
  virtual Reducer* gradient_reducer() { return nullptr; }

  /// Adds the state of the method: what all ranks have in `common`, and what this one has on its `own`.
  /// Entries may be lent; see lent_arrays.hpp.
  virtual void save(State& /*common*/, State& /*own*/) {}

  /// Loads what save() has added to both states. Any entry may be missing. Collective.
  virtual void restore(const State& /*state*/) {}

  /// Waits for all that is in flight, without merging it. Only for lockstep methods.
  virtual void await() {}

  /// Waits for the exchange in flight, and merges it before it is due. Only for lockstep methods.
  virtual void drain() {}

  /// Makes the exchanges that were due in an earlier generation of an elastic run, but were not completed.
  /// Collective, after restore().
  virtual void make_overdue_exchanges() {}

  /// Like save(), but it waits for nobody, so it also works after a failure. An exchange in flight counts as
  /// not sent. All large entries are lent. Only for lockstep methods.
  virtual void save_portable(State& /*common*/, State& /*own*/) {}
};

/// These functions create the stepper of a policy, which must outlive it. Collective.
std::unique_ptr<Stepper> make_stepper(Run& run, methods::LockstepPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::QuorumPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::BackgroundPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::RegistryPolicy& policy);
std::unique_ptr<Stepper> make_stepper(Run& run, methods::PlanningPolicy& policy);

/// Gives all ranks the parameters of the first one with data, or else of rank 0, before they become a global
/// model. The program may have made them differ, for example by clipping the common gradient only on ranks
/// with data. Collective.
void make_replicas_equal(const Run& run, bool has_data);

/// Returns how many results of rounds a slow rank may leave in its queue; see
/// ResearchOptions::max_queued_bytes. It may read the available memory from /proc, so a stepper calls it only
/// once.
std::size_t max_queued_rounds(const Run& run);

/// Sets the momentum of the optimizer to `factor` times its value.
void scale_momentum(const Run& run, float factor);

/// The error for parameters that have become infinite or NaN.
inline constexpr std::string_view divergence =
    "parameters are not finite any more; try a smaller learning rate";

/// Throws `divergence` on all ranks, and names a rank whose own parameters are not finite. Collective.
[[noreturn]] void throw_divergence(const Run& run);

}  // namespace tutti::synchronizer
