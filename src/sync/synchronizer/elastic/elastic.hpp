#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include "base/non_copyable.hpp"
#include "membership/member.hpp"
#include "synchronizer/driver.hpp"
#include "synchronizer/elastic/state_transfer.hpp"
#include "synchronizer/lockstep/catch_up.hpp"
#include "tutti/membership.hpp"

namespace tutti::synchronizer {

/// A Synchronizer with a Membership. It has a Driver for each generation, and carries a portable State from
/// one to the next. Outside of a generation, the Driver has a communicator of one rank, so it can check
/// options, save and restore.
///
/// **A failure** can hit ranks at different points of their programs, and a newcomer starts from the top. So
/// no collective may depend on where the program is. Ranks communicate only in steps, where the step number
/// determines the collectives, and after a stop or the end of the data, where reach_sync_point() agrees on
/// what follows.
///
/// **A newcomer** first downloads what it can while the others train; see CatchUp. Then it interrupts the
/// generation. If ranks add up gradients, the request travels as a request to
/// stop, so all leave after the same step, and none loses its gradient or its residuals. If they take steps
/// of their own, the newcomer could time out before the next exchange. Each rank then leaves by itself after
/// its current step, and keeps its replica. It does the same as soon as it knows that a rank is lost, so that
/// the next exchange need not fail first.
///
/// **Regrouping** is the same in both cases: save that state, drop the Driver, wait for the next
/// generation, agree on a state with transfer_state(), and restore it into a new Driver. The global model,
/// the outer momentum and the residuals of local SGD are lent to that state, so they stay where they are.
/// Invariant: the saved state stays valid until that has succeeded, so another failure only restarts the
/// wait. The new generation begins with the exchanges that are overdue.
class Elastic : private base::NonCopyable {
 public:
  /// `ranks` is the size of the site that this member stands for.
  Elastic(Membership& members, std::vector<Synchronizer::Tensor> tensors, SyncOptions options,
          Rank ranks = 1);
  ~Elastic();

  /// Synchronizer calls this Driver directly for the functions that are not listed here.
  Driver& driver();

  std::optional<Request> next(std::uint64_t until, bool has_data);
  void ready(std::size_t tensor);
  void set_batch_size(std::uint64_t own, std::uint64_t global);
  void request_stop();

  bool is_stopped() const { return is_stopped_; }

  SyncStatistics statistics();
  void finish();
  void leave();
  void restore(const State& state);

  /// Calls require_capacity() unless that has succeeded before, as next() and restore() do. The constructor
  /// cannot make the check, since it also runs on the ranks of a site that never join.
  void check_capacity();

  /// Throws unless a call may communicate. After a failure of the generation it may, since next() replaces
  /// it.
  Elastic& usable(std::string_view call);

 private:
  /// What ranks decide when the Driver has stopped, or has run out of data.
  enum class SyncPoint : std::uint8_t {
    regroup,  ///< the stop was only to admit a newcomer, and the program does not see it
    pause,    ///< no rank has data, but some have not called finish()
    stop,     ///< a program has requested the stop
    finish    ///< all ranks are in finish()
  };

  /// Runs `body`. Returns false, and aborts the generation, if a rank has failed meanwhile.
  template <class Body>
  bool survives(const Body& body);

  /// Leaves the generation, if there is one, and continues in the next.
  void regroup();
  void enter(Communicator& group, State& own, const LastMerge& last_merge, const PendingMerge& pending_merge);
  void warn_of_dropped_exchange(Communicator& group, const TransferPlan& plan) const;
  /// Replaces the Driver by one without a state.
  void create_driver(Communicator& group);
  void drop_driver();
  void continue_from(const State& own);
  /// Creates the Driver for the time outside of a generation.
  void create_solo_driver();
  /// Driver::next() for a rank without data, which may stay there for the rest of the run. So it serves
  /// newcomers between the exchanges.
  std::optional<Request> follow(std::uint64_t until);
  /// Whether this rank should leave the generation now, before it computes the gradient of this request.
  bool leaves_before(const Request& request);
  SyncPoint reach_sync_point();
  /// Gives newcomers the parts of the global model that they have asked for. Call it between steps.
  void serve_newcomers();
  /// One attempt of finish(). Returns whether the run has ended.
  bool try_to_finish();
  /// next(), without the bookkeeping for `tutti status`.
  std::optional<Request> advance(std::uint64_t until, bool has_data);
  void report_activity(membership::Activity::Phase phase);

  Membership& members_;
  membership::Member& member_;
  /// Null unless newcomers download. The membership has a reference too, since it outlives this object.
  std::shared_ptr<CatchUp> catch_up_;
  const std::vector<Synchronizer::Tensor> tensors_;
  const SyncOptions options_;
  const std::uint64_t ranks_;
  BatchSize batch_size_{.own = ranks_};  ///< the arguments of set_batch_size()
  SyncStatistics past_statistics_;       ///< drops and bytes of earlier generations
  ExchangeCounts exchanges_;             ///< when this rank last left or entered a generation

  std::optional<Communicator> solo_comm_;  ///< empty inside a generation
  std::unique_ptr<Driver> driver_;
  /// This rank's state while it waits for a generation, during which MembershipOptions::on_wait may
  /// save.
  const State* waiting_state_ = nullptr;
  /// The last step whose gradient was requested, or the generation's first step.
  std::uint64_t last_requested_ = 0;
  bool has_data_ = true;                     ///< in the last next()
  bool has_failed_ = false;                  ///< whether a rank of the generation has failed
  bool has_timed_out_ = false;               ///< whether the last failure was a timeout of this rank
  bool has_dropped_exchange_ = false;        ///< whether the last generation has ended with one pending
  bool has_capacity_ = false;                ///< whether check_capacity() has succeeded
  std::optional<std::uint64_t> generation_;  ///< the last one that this process has entered

  bool wants_stop_ = false;  ///< whether the program has asked for a stop that has not come yet
  bool is_stopped_ = false;
  std::optional<std::uint64_t> stopped_at_;  ///< the step of the last stop
  bool has_left_ = false;
  std::optional<SyncPoint> sync_point_;  ///< why next() last returned nothing; empty if it reached `until`
  bool is_finishing_ = false;
  /// Whether a rank has called finish() after a synchronization point. It can take no more optimizer steps,
  /// so nobody may train any more, not even a newcomer or a rank that has failed at that point.
  bool is_ending_ = false;
  std::uint64_t final_generation_ = 0;  ///< the last one in which this rank has received the final model

  /// For `tutti status`. Unlike Run::timer, it outlives a generation, and never waits for a GPU.
  StepTimer timer_;
  std::optional<Request> open_request_;
  Seconds returned_at_{0};
};

}  // namespace tutti::synchronizer
