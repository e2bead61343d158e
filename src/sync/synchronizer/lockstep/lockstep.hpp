#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>

#include "synchronizer/buffer_exchange.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// An asynchronous allreduce of all ranks' Controls.
class Announcement : private base::NonCopyable {
 public:
  /// Either all ranks or none pass `changed_buffers`; see BufferExchange.
  Announcement(Communicator& world, const Control& own, std::optional<bool> changed_buffers = {})
      : sum_{own, changed_buffers.value_or(false) ? 1.0F : 0.0F},
        work_(world.allreduce_async(
            std::span(sum_.control.values().data(), Control::size + (changed_buffers ? 1 : 0)), Op::sum,
            {.name = "announcement"})) {}

  const Control& wait() {
    work_.wait();
    return sum_.control;
  }

  bool reports_changed_buffers() {
    work_.wait();
    return sum_.changed_buffers > 0;
  }

 private:
  struct {
    Control control;
    float changed_buffers;
  } sum_;

  Work work_;
};

/// All ranks pass through the same steps, and the policy says after which ones they combine gradients or
/// replicas.
///
/// **Announcements.** Before an exchange, each rank starts an allreduce of its Control. Ranks with data
/// continue at once. A rank without data waits for the sum. If any rank still has data, it skips ahead to
/// that exchange and takes part; otherwise all ranks synchronize. A policy's vote travels in an announcement,
/// and a step that ends at `until` has one too, as has the first step of a model with buffers.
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

  void save(State& common, State& own) override {
    save_policy(common, own);
    buffers_.save(own);
  }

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
  /// Throws unless this rank may be without data while others have some.
  void require_uneven_data() const;
  /// `shares` is whether other ranks wait for the gradient.
  Request gradient_request(bool shares) const;
  /// If the policy votes, lets the gradients of all ranks decide whether this step has an exchange.
  void vote();
  /// Asks for an optimizer step with the gradient of this rank's replica.
  Request local_update(bool blocks, Rank replica_ranks = 1);
  /// Reads the announcements that are due after a step. At `until`, that is all of them.
  void close_step(bool is_last);

  Control own_control() const;
  Announcement& announce(bool vote = false);
  /// Waits for the latest announcement, and returns its sum.
  const Control& latest_announcement();

  /// Waits for the round of buffers in transit, if there is one. It belongs to the latest announcement.
  void receive_buffers();
  /// Merges the round of buffers if it is due after `step` steps; see BufferExchange::merge().
  void merge_buffers(std::uint64_t step, bool is_healthy = true, bool are_all_healthy = true);

  void mark_replicas_different();
  void save_policy(State& common, State& own);

  Run& run_;
  methods::LockstepPolicy& policy_;
  const bool may_run_out_;  ///< whether ranks may run out of data in different steps
  BufferExchange buffers_;

  // The current step.
  bool has_data_ = true;
  bool has_exchange_ = false;
  bool is_announced_ = false;

 private:
  /// Returns the first step from the current one on that has an exchange, ends at `until`, or equalizes
  /// buffers.
  std::uint64_t next_announced_step(std::uint64_t until) const;
  std::size_t lag() const;
  /// Reads all announcements but the last `kept`. A stop request stops the run, and then all are read.
  void read_announcements(std::size_t kept);
  /// No rank has data. They may have run out in different steps since the last exchange.
  void reach_sync_point();

  std::deque<Announcement> unread_;  ///< oldest first
  Control last_read_;
};

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy);
std::unique_ptr<Stepper> make_parameter_stepper(Run& run, methods::LockstepPolicy& policy);

}  // namespace tutti::synchronizer
