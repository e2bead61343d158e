#include <algorithm>
#include <array>
#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/finite.hpp"
#include "collectives/communicator/state.hpp"
#include "simd/simd.hpp"
#include "synchronizer/change_exchange.hpp"
#include "synchronizer/diverged_alone.hpp"
#include "synchronizer/rounds/neighbor_exchange.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {
namespace {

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

/// Passes gradients to a Reducer last tensor first, in whatever order backward completes them. Its buffer
/// then keeps the order of the tensors, and every slice keeps its owner, so each rank can save its residuals
/// alone.
class ReverseOrder {
 public:
  explicit ReverseOrder(std::size_t parameters) : is_ready_(parameters), unsent_(parameters) {}

  /// Whether no gradient of a backward pass is ready yet. With shards, a step has several passes.
  bool is_between_passes() const { return ready_count_ == 0; }

  bool is_ready(std::size_t parameter) const { return is_ready_[parameter]; }

  void ready(std::size_t parameter, Reducer& reducer) {
    is_ready_[parameter] = true;
    ++ready_count_;
    while (unsent_ > 0 && is_ready_[unsent_ - 1]) reducer.ready(--unsent_);
    if (unsent_ == 0) *this = ReverseOrder(is_ready_.size());
  }

 private:
  std::vector<bool> is_ready_;
  std::size_t unsent_;  ///< parameters that the Reducer has not been given
  std::size_t ready_count_ = 0;
};

/// All ranks take the same steps, and the policy says after which ones they combine gradients or replicas.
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
/// If ranks cannot run out of data, gradients need no announcement, since their Payload has the Control.
class LockstepStepper final : public Stepper {
 public:
  LockstepStepper(Run& run, methods::LockstepPolicy& policy)
      : run_(run),
        policy_(policy),
        ranks_(static_cast<float>(run.world.size())),
        may_run_out_(run.options.uneven_data && !run.options.reducer.stream &&
                     run.options.reducer.shards == 0),
        order_(run.parameters.entries().size()),
        last_own_step_(run.step),
        last_exchange_(run.step) {
    run.updates = std::max(run.updates, run.step);
    if (policy.payload == methods::Payload::gradient) {
      reducer_ = make_gradient_reducer(run, run.world);
      return;
    }
    const bool sends_changes = policy.sends_changes(!run.options.reducer.codec.empty());
    if (sends_changes || policy.center.arrays() > 0)
      policy.center.start(run.parameters.read_all(), sends_changes);
    if (sends_changes) changes_.emplace(run, policy.center, policy.fragments);
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    has_data_ = has_data;
    is_announced_ = false;
    if (!has_data) return begin_without_data(until);
    has_exchange_ = !policy_.vote && exchanges_in(run_.step, false);
    // A vote needs the gradient, and only then is it known whether this step has an exchange.
    const bool shares = policy_.vote || reduces();
    return Request{.wants_gradient = true,
                   .shares_gradient = shares,
                   .blocks = shares,
                   .batch = run_.step,
                   .step = run_.step};
  }

  void ready(std::size_t parameter) override {
    if (!policy_.vote && reduces()) send(parameter);
  }

  bool is_sending() const override { return passes_ > 0; }

  std::optional<Request> after_gradient(std::uint64_t until, bool /*is_computed*/) override {
    if (policy_.vote) {
      const bool vote = policy_.vote(Payload(run_, payload()).gradients());
      has_exchange_ = exchanges_in(run_.step, announce(vote).wait().vote > 0);
    }
    if (reduces()) return reduce();
    if (run_.options.reducer.op == Op::sum) Payload(run_, payload()).scale_for_own_step();
    last_own_step_ = run_.step + 1;
    const bool update_communicates = has_exchange_ || is_merge_due() || run_.step + 1 == until;
    return Request{.blocks = update_communicates, .step = run_.step, .update = ++run_.updates};
  }

  void after_update(std::uint64_t until) override { end_step(until); }

  std::span<float> payload() override {
    if (reducer_) return reducer_->buffer();
    own_payload_.resize(Payload::size_for(run_));
    return own_payload_;
  }

  std::span<const float> common_center() override {
    return changes_ ? policy_.center.values() : std::span<const float>();
  }

  void finish() override {
    if (!changes_) return leave_out_unchanged_replicas();
    if (changes_->due()) merge_change();
    // Flush every fragment, so that the center includes the last local steps.
    for (std::size_t fragment = 0; fragment < changes_->fragments(); ++fragment) {
      if (changes_->sent_at(fragment) == run_.step) continue;
      announce_change(fragment);
      changes_->start(fragment, run_.step);
      merge_change();
      announcements_.pop_back();
    }
  }

  Reducer* gradient_reducer() override { return reducer_.get(); }

  void save(SyncState& state) override {
    save_method(state);
    if (!changes_) return;
    await_change();
    changes_->save(state);
  }

  void drain() override {
    if (changes_ && changes_->due()) merge_change();
    read_announcements(0);
  }

  void save_portable(PortableState& portable) override {
    save_method(portable.state);
    if (changes_) changes_->save_portable(portable);
  }

  void restore(const SavedArrays& arrays) override {
    bool has_center = true;
    for (const methods::StateArray& array : policy_.center.state()) {
      if (!arrays.load(array.name, array.values) && array.name == methods::center_name) has_center = false;
    }
    if (!has_center && run_.replicas == Replicas::parameters_differ) {
      // The earlier run had no center, and this one has started it from each rank's own replica.
      run_.world.allreduce(policy_.center.state().front().values, Op::average, {.name = "center"});
    }
    for (const methods::StateArray& array : policy_.vote_state) arrays.load(array.name, array.values);
    last_own_step_ = arrays.number(last_own_step_name).value_or(run_.step);
    last_exchange_ = arrays.number("last exchange").value_or(0);
    if (changes_) changes_->restore(arrays);
  }

 private:
  /// Saves all but the state of `changes_`.
  void save_method(SyncState& state) {
    save_arrays(state, policy_.center.state(), true);
    save_arrays(state, policy_.vote_state, false);
    if (policy_.payload == methods::Payload::gradient) return;
    save_number(state, last_own_step_name, last_own_step_);
    save_number(state, "last exchange", last_exchange_);
  }

  bool exchanges_in(std::uint64_t step, bool vote) const {
    return !policy_.exchanges || policy_.exchanges({.step = step, .steps = run_.options.steps, .vote = vote});
  }

  /// Whether the current step adds up gradients.
  bool reduces() const { return has_exchange_ && policy_.payload == methods::Payload::gradient; }

  /// Whether a delayed exchange is merged at the end of the current step.
  bool is_merge_due() const { return changes_ && changes_->due() == run_.step + 1; }

  /// Returns the first step from the current one on that has an exchange or ends at `until`.
  std::uint64_t next_announced_step(std::uint64_t until) const {
    std::uint64_t step = run_.step;
    while (step + 1 < until && !exchanges_in(step, false)) ++step;
    return step;
  }

  std::size_t fragment_of(std::uint64_t step) const { return policy_.fragment ? policy_.fragment(step) : 0; }

  /// Whether this rank has taken a local step since the last exchange of a fragment.
  bool has_changed(std::size_t fragment) const {
    return last_own_step_ > (changes_ ? changes_->sent_at(fragment) : last_exchange_);
  }

  // ---- Announcements

  Control own_control() const {
    Control control{.has_data = has_data_ ? 1.0F : 0.0F, .stop = run_.stop_requested ? 1.0F : 0.0F};
    if (policy_.payload == methods::Payload::gradient)
      control.weight = has_data_ ? run_.batch_fraction() : 0;
    else if (has_data_ || has_changed(fragment_of(run_.step)))
      control.weight = 1;
    return control;
  }

  Announcement& announce(bool vote = false) {
    await_change();
    Control control = own_control();
    control.vote = vote ? 1 : 0;
    is_announced_ = true;
    return announcements_.emplace_back(run_.world, control);
  }

  /// Counts the ranks that have changed a fragment, for an exchange outside the steps.
  Announcement& announce_change(std::size_t fragment) {
    return announcements_.emplace_back(run_.world, Control{.weight = has_changed(fragment) ? 1.0F : 0.0F});
  }

  std::size_t lag() const {
    // Through its peers, a rank is at most this many exchanges ahead of any other.
    if (policy_.graph) return static_cast<std::size_t>(run_.world.size());
    return policy_.delay > 0 ? 1 : 0;
  }

  /// Reads all announcements but the last `kept`. A stop request stops the run, and then all are read.
  void read_announcements(std::size_t kept) {
    while (announcements_.size() > (run_.stopped ? 0 : kept)) {
      if (announcements_.size() == 1) count_contributors();
      if (announcements_.front().wait().stop > 0) run_.stopped = true;
      announcements_.pop_front();
    }
  }

  std::optional<Request> begin_without_data(std::uint64_t until) {
    const Control all = announce().wait();
    if (all.has_data == 0) {
      meet();
      return {};
    }
    base::require(
        may_run_out_,
        "this rank has ended after step {}, but others go on; take the same steps on all ranks, or set "
        "SyncOptions::uneven_data, without shards and streams",
        run_.step);
    if (!policy_.vote) skip_to(next_announced_step(until));
    has_exchange_ = exchanges_in(run_.step, all.vote > 0);
    if (!reduces()) {
      end_step(until);
      return {};
    }
    Payload(run_, payload()).clear();
    return reduce();
  }

  /// Skips steps without an exchange, in which this rank has no data.
  void skip_to(std::uint64_t step) {
    if (changes_ && changes_->due() && *changes_->due() <= step) merge_change();
    if (step > run_.step) mark_replicas_different();
    run_.batch = run_.step = step;
  }

  /// No rank has data. They may have run out in different steps since the last exchange.
  void meet() {
    std::uint64_t last = run_.step;
    run_.world.allreduce(last, Op::max, {.name = "last step"});
    skip_to(last);
    read_announcements(0);
    run_.out_of_data = true;
  }

  // ---- Gradients

  void send(std::size_t parameter) {
    base::require(!order_.is_ready(parameter),
                  "the gradient of '{}' is ready for the second time in this step",
                  run_.parameters.entries()[parameter].tensor.name);
    if (order_.is_between_passes()) {
      const bool is_on_device = run_.options.reducer.stream.has_value();
      // The host cannot write the Control into a payload on a GPU, so it is announced instead.
      if (!is_announced_ && (may_run_out_ || is_on_device)) announce();
      if (!is_on_device) Payload(run_, payload()).seal(own_control());
      reducer_->ready(run_.parameters.entries().size());  // the extra parameter with totals and Control
      ++passes_;
    }
    order_.ready(parameter, *reducer_);
  }

  Request reduce() {
    // Calling ready() is optional, so send whatever is still missing.
    for (std::size_t i = run_.parameters.entries().size(); i-- > 0;) {
      const bool is_complete = passes_ > 0 && order_.is_between_passes();
      if (!is_complete && !order_.is_ready(i)) send(i);
    }
    passes_ = 0;
    if (run_.options.reducer.stream) {
      // finish() does not wait for the GPU. If a rank died now, the program would apply wrong sums to its
      // model.
      reducer_->start_all();
      run_.world.wait_all();
    }
    reducer_->finish();
    const Payload sum(run_, payload());
    const Control all = is_announced_ ? announcements_.back().wait() : sum.control();
    const bool some_lack_data = is_announced_ && all.has_data < ranks_;
    if (some_lack_data) sum.scale_for_fraction(all.weight);
    payload_asks_to_stop_ = !is_announced_ && all.stop > 0;
    run_.count_exchange({}, {});
    return {.shares_gradient = true, .step = run_.step, .update = ++run_.updates};
  }

  // ---- Replicas

  void end_step(std::uint64_t until) {
    if (!reduces()) mark_replicas_different();
    const bool averages = has_exchange_ && policy_.payload == methods::Payload::parameters;
    const bool ends = run_.step + 1 == until;
    if (is_merge_due()) merge_change();

    // A mean over all ranks takes its divisor from the announcement; gossip needs one only for ranks without
    // data. At `until`, ranks must agree on stop requests, unless the gradients have just carried them.
    const bool announces_exchange = averages && (may_run_out_ || !policy_.graph);
    const bool announces_end = ends && !reduces();
    if (!is_announced_ && (announces_exchange || announces_end)) announce();
    const std::size_t fragment = fragment_of(run_.step);
    run_.batch = ++run_.step;

    if (averages) exchange_replicas(fragment);
    if (run_.step == run_.options.steps) finish();
    if (std::exchange(payload_asks_to_stop_, false)) run_.stopped = true;
    if (is_announced_) read_announcements(ends ? 0 : lag());
  }

  void mark_replicas_different() {
    if (run_.world.size() > 1) run_.replicas = Replicas::parameters_differ;
  }

  void exchange_replicas(std::size_t fragment) {
    if (changes_) {
      changes_->start(fragment, run_.step + policy_.delay);
      if (policy_.delay == 0) merge_change();
    } else {
      const std::span<const float> mean = policy_.graph ? mean_with_peers() : mean_of_all();
      run_.count_exchange({}, run_.distance_to(mean));
      run_.parameters.update(run_.parameters.all(), [&](std::size_t first, std::span<float> replica) {
        policy_.center.merge(replica, mean.subspan(first, replica.size()), first);
      });
    }
    last_exchange_ = run_.step;
    if (policy_.momentum == methods::MomentumPolicy::reset) scale_momentum(run_, 0);
    if (policy_.momentum == methods::MomentumPolicy::average)
      average(run_.world, run_.optimizer, std::array{run_.optimizer.all()}, "optimizer state");
  }

  /// Returns the mean of the replicas that have changed. The others would only hold it back.
  std::span<const float> mean_of_all() {
    mean_.resize(run_.parameters.size());
    if (has_changed(0))
      run_.parameters.read(0, mean_);
    else
      std::ranges::fill(mean_, 0.0F);
    run_.world.allreduce(mean_, Op::sum, {.name = "parameters"});
    if (!base::all_finite(mean_)) throw_divergence(run_);
    simd::divide(mean_, static_cast<std::uint64_t>(announcements_.back().wait().weight));
    return mean_;
  }

  /// The final model is the mean of the replicas. Ranks without data since the last exchange are left out.
  void leave_out_unchanged_replicas() {
    if (!may_run_out_ || policy_.payload == methods::Payload::gradient || policy_.graph) return;
    const float changed = announce_change(0).wait().weight;
    if (changed > 0 && changed < ranks_) run_.parameters.write(0, mean_of_all());
    announcements_.pop_back();
  }

  /// Returns the mean of this replica and those of its peers. They are added in rank order, so both ranks of
  /// a pair get the same bits.
  std::span<const float> mean_with_peers() {
    const methods::Peers peers = policy_.graph(run_.step);
    const auto models = std::make_shared<NeighborModels>();
    models->own = run_.parameters.read_all();
    Work(start_neighbor_exchange(collectives::state_of(run_.world), run_.step, peers, models)).wait();
    const std::size_t count = models->own.size();
    std::vector<const float*> replicas;
    for (std::size_t i = 0; i < peers.from.size(); ++i)
      replicas.push_back(models->received.data() + i * count);
    const auto lower_peers = std::ranges::lower_bound(peers.from, run_.world.rank()) - peers.from.begin();
    replicas.insert(replicas.begin() + lower_peers, models->own.data());
    mean_.assign(count, 0.0F);
    for (const float* const replica : replicas) {
      for (std::size_t i = 0; i < count; ++i) mean_[i] += replica[i];
    }
    if (!base::all_finite(mean_)) throw DivergedAlone(std::string(divergence));
    simd::divide(mean_, replicas.size());
    return mean_;
  }

  /// The announcement of a change in flight is the last one, since announce() first waits for the change.
  void count_contributors() {
    if (changes_ && changes_->needs_contributors())
      changes_->set_contributors(static_cast<std::uint64_t>(announcements_.back().wait().weight));
  }

  void await_change() {
    count_contributors();
    if (changes_) changes_->await();
  }

  void merge_change() {
    count_contributors();
    changes_->merge();
  }

  Run& run_;
  methods::LockstepPolicy& policy_;
  const float ranks_;
  const bool may_run_out_;            ///< whether ranks may run out of data in different steps
  std::unique_ptr<Reducer> reducer_;  ///< null unless the policy adds up gradients
  ReverseOrder order_;
  std::vector<float> own_payload_;  ///< without a Reducer; allocated only if the program asks for it
  std::vector<float> mean_;
  std::optional<ChangeExchange> changes_;
  std::deque<Announcement> announcements_;  ///< unread ones, oldest first
  std::uint64_t last_own_step_;             ///< the last step in which this rank used only its own gradient
  std::uint64_t last_exchange_;             ///< the last step after which replicas were exchanged

  // The current step.
  bool has_data_ = true;
  bool has_exchange_ = false;
  bool is_announced_ = false;
  std::size_t passes_ = 0;  ///< backward passes that have begun to send gradients
  bool payload_asks_to_stop_ = false;
};

}  // namespace

std::unique_ptr<Stepper> make_stepper(Run& run, methods::LockstepPolicy& policy) {
  return std::make_unique<LockstepStepper>(run, policy);
}

}  // namespace tutti::synchronizer
