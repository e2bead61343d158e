#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string_view>

#include "synchronizer/buffer_exchange.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// A small asynchronous allreduce that sums the Control of all ranks. It tells each rank whether any rank
/// still has data or wants to stop, and the total weight of the contributions.
class Announcement : private base::NonCopyable {
 public:
  /// Either all ranks pass `changed_buffers`, or none does; see BufferExchange.
  Announcement(Communicator& world, const Control& own, std::optional<bool> changed_buffers = {})
      : sum_{own, changed_buffers.value_or(false) ? 1.0F : 0.0F},
        work_(world.allreduce_async(
            std::span(sum_.control.values().data(), Control::size + (changed_buffers ? 1 : 0)), Op::sum,
            {.name = "announcement"})) {}

  const Control& wait() {
    work_.wait();
    return sum_.control;
  }

  bool has_arrived() { return work_.test(); }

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

/// The base class for methods in which all ranks count the same steps and communicate at the same steps, such
/// as synchronous SGD and DiLoCo. The policy decides which steps have an exchange. This class implements the
/// outline of a step and the announcements. GradientStepper adds the exchange of gradients, and
/// LocalSgdStepper adds the exchange of parameters or deltas.
///
/// **Uneven data.** A rank that has run out of data must still join the collectives of the other ranks, as
/// with PyTorch's Join. Before each exchange, every rank therefore starts an Announcement. Ranks with data
/// continue without waiting for the result, while a rank without data waits. If any rank still has data, the
/// waiting rank skips ahead to the step of that exchange and takes part. Otherwise all ranks have reached a
/// synchronization point.
///
/// A step also has an announcement if the policy votes, if the step ends at `until`, or if it is the first
/// step of a model with buffers.
///
/// **Stop requests** travel in the announcements too. A rank reads each announcement only after lag() further
/// announcements, because reading it at once would turn a gossip exchange or a delayed exchange into a
/// barrier. All ranks use the same lag, so they stop after the same step.
///
/// Invariant: all ranks call the same collectives in the same order, whether or not they have data.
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

  /// Waits for an exchange that an earlier step has left in flight. The next collective may start afterwards.
  virtual void await_exchange() {}

  /// Advances a rank without data to `step`. The skipped steps must have no exchange.
  virtual void skip_to(std::uint64_t step);

  /// Begins a step. A rank without data skips ahead to the next step with an announcement. Returns false if
  /// no rank has data, in which case all ranks are at a synchronization point.
  bool open_step(std::uint64_t until, bool has_data);
  /// Throws unless the options allow this rank to run out of data before the other ranks.
  void require_uneven_data() const;
  /// Returns a request for a gradient. `shares` is true if other ranks wait for that gradient.
  Request gradient_request(bool shares) const;
  /// If the policy votes, as selsync does, each rank votes on its own gradient, and the votes decide whether
  /// this step has an exchange.
  void vote();
  /// Returns a request for a local optimizer step, which uses only the gradient of this rank's replica.
  Request local_update(bool blocks, Rank replica_ranks = 1);
  /// Reads the announcements that are due after a step. If the step ends at `until`, all of them are due.
  void close_step(bool is_last);
  /// Call this function when no rank has data. The ranks may have run out in different steps since the last
  /// exchange, so they all advance to the highest step of any rank.
  void reach_sync_point();

  Control own_control() const;
  /// Without `checks_buffers`, the announcement reports no change of buffers.
  Announcement& announce(bool vote = false, bool checks_buffers = true);

  /// Whether the latest announcement is complete. Does not wait.
  bool has_latest_announcement() { return unread_.empty() || unread_.back().has_arrived(); }

  /// Waits for the latest announcement, and returns its sum.
  const Control& latest_announcement();

  /// Waits for the exchange of model buffers that was started with the latest announcement, if there is one.
  void receive_buffers();
  /// Applies the received model buffers if they are due after `step` steps; see BufferExchange::merge().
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
  /// Returns the next step that has an exchange, ends at `until`, or broadcasts the model buffers for the
  /// first time. That may be the current step.
  std::uint64_t next_announced_step(std::uint64_t until) const;
  /// Returns how many announcements may remain unread at the end of a step.
  std::size_t lag() const;
  /// Reads all announcements except the last `kept`. If one contains a stop request, the function stops the
  /// run and reads the remaining announcements too.
  void read_announcements(std::size_t kept);

  std::deque<Announcement> unread_;  ///< oldest first
  Control last_read_;
};

std::unique_ptr<Stepper> make_gradient_stepper(Run& run, methods::LockstepPolicy& policy,
                                               std::string_view codec);
std::unique_ptr<Stepper> make_parameter_stepper(Run& run, methods::LockstepPolicy& policy);

}  // namespace tutti::synchronizer
