#pragma once

#include <cstdint>
#include <deque>
#include <memory>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// An asynchronous allreduce of all ranks' Controls.
class Announcement : private base::NonCopyable {
 public:
  Announcement(Communicator& world, const Control& own)
      : sum_(own),
        work_(world.allreduce_async(sum_.values(), Op::sum, {.name = "announcement of an exchange"})) {}

  const Control& wait() {
    work_.wait();
    return sum_;
  }

 private:
  Control sum_;
  Work work_;
};

/// All ranks pass through the same steps, and the policy says after which ones they combine gradients or
/// replicas.
///
/// **Announcements.** Before an exchange, each rank starts an allreduce of its Control. Ranks with data
/// continue at once. A rank without data waits for the sum. If any rank still has data, it skips ahead to
/// that exchange and takes part; otherwise all ranks meet. A policy's vote travels in an announcement, and a
/// step that ends at `until` has one too.
///
/// Invariant: all ranks call the same collectives in the same order, with or without data.
///
/// Announcements also carry stop requests. They are read lag() announcements later, so that they do not turn
/// a gossip or delayed exchange into a barrier. The lag is the same everywhere, so all ranks stop after the
/// same step.
///
/// This class has what does not depend on the payload: the course of a step, and the announcements. One
/// derived class exchanges gradients, and the other parameters.
class LockstepStepper : public Stepper {
 public:
  void await() override;

  void drain() override { await(); }

  void save(State& common, State& own) override { save_policy(common, own); }

  void save_portable(State& common, State& own) override { save_policy(common, own); }

  void restore(const State& state) override;

 protected:
  LockstepStepper(Run& run, methods::LockstepPolicy& policy);

  /// Returns Control::weight of this rank in the current step.
  virtual float weight() const = 0;

  /// Waits for an exchange that an earlier step has left in flight, so that another collective may start.
  virtual void await_exchange() {}

  /// Skips steps without an exchange, in which this rank has no data.
  virtual void skip_to(std::uint64_t step);

  /// Begins a step. A rank without data skips ahead to the next announced step. Returns false if no rank has
  /// data; they have then met.
  bool open_step(std::uint64_t until, bool has_data);
  /// `shares` is whether other ranks wait for the gradient.
  Request gradient_request(bool shares) const;
  /// If the policy votes, lets the gradients of all ranks decide whether this step has an exchange.
  void vote();
  /// Asks for an optimizer step with this rank's own gradient.
  Request local_update(bool blocks);
  /// Reads the announcements that are due after a step. At `until`, that is all of them.
  void close_step(bool is_last);

  /// Whether the step that follows `step` completed ones ends with an exchange.
  bool exchanges_in(std::uint64_t step, bool vote = false) const;

  Control own_control() const;
  Announcement& announce(bool vote = false);
  /// Waits for the latest announcement, and returns its sum.
  const Control& latest_announcement();

  void mark_replicas_different();
  void save_policy(State& common, State& own);

  Run& run_;
  methods::LockstepPolicy& policy_;
  const bool may_run_out_;  ///< whether ranks may run out of data in different steps

  // The current step.
  bool has_data_ = true;
  bool has_exchange_ = false;
  bool is_announced_ = false;

 private:
  /// Returns the first step from the current one on that has an exchange or ends at `until`.
  std::uint64_t next_announced_step(std::uint64_t until) const;
  std::size_t lag() const;
  /// Reads all announcements but the last `kept`. A stop request stops the run, and then all are read.
  /// Returns whether one had a vote.
  bool read_announcements(std::size_t kept);
  /// No rank has data. They may have run out in different steps since the last exchange.
  void meet();

  std::deque<Announcement> unread_;  ///< oldest first
  Control last_read_;
};

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy);
std::unique_ptr<Stepper> make_parameter_stepper(Run& run, methods::LockstepPolicy& policy);

}  // namespace tutti::synchronizer
