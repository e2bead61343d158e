#include "synchronizer/lockstep/lockstep.hpp"

#include <algorithm>

#include "base/error.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {

LockstepStepper::LockstepStepper(Run& run, methods::LockstepPolicy& policy)
    : run_(run),
      policy_(policy),
      may_run_out_(run.options.uneven_data && run.options.reducer.shards == 0),
      buffers_(run) {}

// ---- The course of a step

bool LockstepStepper::open_step(std::uint64_t until, bool has_data) {
  has_data_ = has_data;
  is_announced_ = false;
  if (has_data) {
    // If the policy votes, the vote depends on the gradient, so vote() decides later whether this step has an
    // exchange.
    has_exchange_ = !policy_.vote && policy_.exchanges_in(run_.step);
    return true;
  }
  const Control all = announce().wait();
  if (all.has_data == 0) {
    reach_sync_point();
    return false;
  }
  require_uneven_data();
  if (!policy_.vote) skip_to(next_announced_step(until));
  has_exchange_ = policy_.exchanges_in(run_.step, all.vote > 0);
  return true;
}

void LockstepStepper::require_uneven_data() const {
  base::require(
      may_run_out_,
      "this rank has ended after step {}, but others continue; take the same steps on all ranks, or set "
      "SyncOptions::uneven_data, without shards",
      run_.step);
}

Request LockstepStepper::gradient_request(bool shares) const {
  return {.wants_gradient = true,
          .shares_gradient = shares,
          .blocks = shares,
          .batch = run_.step,
          .step = run_.step};
}

void LockstepStepper::vote() {
  if (!policy_.vote) return;
  const bool own = policy_.vote(Payload(run_, payload()).gradients());
  has_exchange_ = policy_.exchanges_in(run_.step, announce(own).wait().vote > 0);
}

Request LockstepStepper::local_update(bool blocks, Rank replica_ranks) {
  // Test the op first, because payload() may allocate a buffer that the program would never use.
  if (run_.options.reducer.op == Op::sum && replica_ranks == 1) Payload(run_, payload()).scale_for_own_step();
  return {.shares_gradient = replica_ranks > 1,
          .blocks = blocks || buffers_.is_first_step(run_.step),
          .step = run_.step,
          .update = ++run_.updates,
          .replica_ranks = replica_ranks};
}

void LockstepStepper::close_step(bool is_last) {
  if (is_announced_) read_announcements(is_last ? 0 : lag());
}

void LockstepStepper::await() {
  await_exchange();
  read_announcements(0);
}

void LockstepStepper::mark_replicas_different() {
  if (run_.world.size() > 1) run_.replicas = Replicas::parameters_differ;
}

// ---- Ranks without data

std::uint64_t LockstepStepper::next_announced_step(std::uint64_t until) const {
  std::uint64_t step = run_.step;
  while (step + 1 < until && !policy_.exchanges_in(step) && !buffers_.is_first_step(step)) ++step;
  return step;
}

void LockstepStepper::skip_to(std::uint64_t step) {
  if (step > run_.step) mark_replicas_different();
  run_.batch += step - run_.step;
  run_.step = step;
}

void LockstepStepper::reach_sync_point() {
  std::uint64_t last = run_.step;
  run_.world.allreduce(last, Op::max, {.name = "last step"});
  skip_to(last);
  read_announcements(0);
  run_.out_of_data = true;
}

// ---- Announcements

Control LockstepStepper::own_control() const {
  return {.has_data = has_data_ ? 1.0F : 0.0F, .weight = weight(), .stop = run_.stop_requested ? 1.0F : 0.0F};
}

Announcement& LockstepStepper::announce(bool vote, bool checks_buffers) {
  await_exchange();
  receive_buffers();
  Control control = own_control();
  if (vote) control.vote = 1;
  is_announced_ = true;
  return unread_.emplace_back(
      run_.world, control,
      buffers_.is_enabled() ? std::optional(checks_buffers && buffers_.reports_change()) : std::nullopt);
}

const Control& LockstepStepper::latest_announcement() {
  return unread_.empty() ? last_read_ : unread_.back().wait();
}

std::size_t LockstepStepper::lag() const {
  // Gossip ranks wait only for their neighbors, so a rank can be up to this many exchanges ahead of another.
  if (policy_.graph) return static_cast<std::size_t>(run_.world.size());
  return policy_.schedule.delay > 0 ? 1 : 0;
}

void LockstepStepper::read_announcements(std::size_t kept) {
  while (unread_.size() > (run_.stopped ? 0 : kept)) {
    if (unread_.size() == 1) receive_buffers();
    last_read_ = unread_.front().wait();
    unread_.pop_front();
    if (last_read_.stop > 0) run_.stopped = true;
  }
}

// ---- Buffers

void LockstepStepper::receive_buffers() {
  if (buffers_.is_in_transit()) buffers_.receive(unread_.back().reports_changed_buffers());
}

void LockstepStepper::merge_buffers(std::uint64_t step, bool is_healthy, bool are_all_healthy) {
  if (!buffers_.is_due(step)) return;
  receive_buffers();
  buffers_.merge(is_healthy, are_all_healthy);
}

// ---- Saved state

void LockstepStepper::save_policy(State& common, State& own) {
  common.add("", lend_global_model(policy_.global_model));
  save_arrays(own, policy_.vote_state);
}

void LockstepStepper::restore(const State& state) {
  load_arrays(run_, state, policy_.vote_state);
  buffers_.restore(state);
}

std::unique_ptr<Stepper> make_stepper(Run& run, methods::LockstepPolicy& policy) {
  return policy.payload == methods::Payload::gradient ? make_gradient_stepper(run, policy, run.codec)
                                                      : make_parameter_stepper(run, policy);
}

}  // namespace tutti::synchronizer
