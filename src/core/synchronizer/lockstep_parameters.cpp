#include <algorithm>
#include <array>
#include <memory>
#include <optional>
#include <vector>

#include "base/finite.hpp"
#include "collectives/communicator/state.hpp"
#include "simd/simd.hpp"
#include "synchronizer/change_exchange.hpp"
#include "synchronizer/diverged_alone.hpp"
#include "synchronizer/lockstep.hpp"
#include "synchronizer/rounds/neighbor_exchange.hpp"

namespace tutti::synchronizer {
namespace {

/// Every step is a local one. After those that have an exchange, the ranks average their replicas: with all
/// others or with their peers, and as parameters or as changes since the center.
class ParameterStepper final : public LockstepStepper {
 public:
  ParameterStepper(Run& run, methods::LockstepPolicy& policy)
      : LockstepStepper(run, policy), last_own_step_(run.step), last_exchange_(run.step) {
    const bool sends_changes = policy.sends_changes(!run.options.reducer.codec.empty());
    if (sends_changes || policy.center.arrays() > 0)
      policy.center.start(run.parameters.read_all(), sends_changes);
    if (sends_changes) changes_.emplace(run, policy.center, policy.fragments);
  }

  std::optional<Request> begin_step(std::uint64_t until, bool has_data) override {
    if (!open_step(until, has_data)) return {};
    if (has_data) return gradient_request(policy_.vote != nullptr);
    after_update(until);
    return {};
  }

  std::optional<Request> after_gradient(std::uint64_t until, bool /*is_computed*/) override {
    vote();
    last_own_step_ = run_.step + 1;
    return local_update(has_exchange_ || is_merge_due() || run_.step + 1 == until);
  }

  void after_update(std::uint64_t until) override {
    const bool is_last = run_.step + 1 == until;
    mark_replicas_different();
    if (is_merge_due()) merge_change();

    // A mean over all ranks takes its divisor from the announcement; gossip needs one only for ranks without
    // data. At `until`, ranks must agree on stop requests.
    const bool announces_exchange = has_exchange_ && (may_run_out_ || !policy_.graph);
    if (!is_announced_ && (announces_exchange || is_last)) announce();
    const std::size_t fragment = fragment_of(run_.step);
    run_.batch = ++run_.step;

    if (has_exchange_) exchange_replicas(fragment);
    if (run_.step == run_.options.steps) finish();
    close_step(is_last);
  }

  std::span<float> payload() override {
    payload_.resize(Payload::size_for(run_));
    return payload_;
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
      Announcement changed = announce_change(fragment);
      changes_->start(fragment, run_.step);
      changes_->set_contributors(contributors_in(changed.wait()));
      changes_->merge();
    }
  }

  void save(State& common, State& own) override {
    save_progress(common, own);
    if (!changes_) return;
    await_exchange();
    changes_->save(own);
  }

  void drain() override {
    if (changes_ && changes_->due()) merge_change();
    LockstepStepper::drain();
  }

  void save_portable(State& common, State& own) override {
    save_progress(common, own);
    if (changes_) changes_->save_portable(own);
  }

  void restore(const State& state) override {
    LockstepStepper::restore(state);
    last_own_step_ = state.find_integer(last_own_step_name).value_or(run_.step);
    last_exchange_ = state.find_integer("last_exchange").value_or(0);
    if (changes_) changes_->restore(state);
  }

 private:
  /// Saves all but the state of `changes_`.
  void save_progress(State& common, State& own) {
    save_policy(common, own);
    own.set_integer(last_own_step_name, last_own_step_);
    own.set_integer("last_exchange", last_exchange_);
  }

  float weight() const override { return has_data_ || has_changed(fragment_of(run_.step)) ? 1 : 0; }

  static std::uint64_t contributors_in(const Control& sum) { return static_cast<std::uint64_t>(sum.weight); }

  void await_exchange() override {
    if (!changes_) return;
    count_contributors();
    changes_->await();
  }

  void skip_to(std::uint64_t step) override {
    if (changes_ && changes_->due() && *changes_->due() <= step) merge_change();
    LockstepStepper::skip_to(step);
  }

  /// Whether a delayed exchange is merged at the end of the current step.
  bool is_merge_due() const { return changes_ && changes_->due() == run_.step + 1; }

  std::size_t fragment_of(std::uint64_t step) const { return policy_.fragment ? policy_.fragment(step) : 0; }

  /// Whether this rank has taken a local step since the last exchange of a fragment.
  bool has_changed(std::size_t fragment) const {
    return last_own_step_ > (changes_ ? changes_->sent_at(fragment) : last_exchange_);
  }

  /// Counts the ranks that have changed a fragment, for an exchange outside the steps.
  Announcement announce_change(std::size_t fragment) {
    return {run_.world, Control{.weight = has_changed(fragment) ? 1.0F : 0.0F}};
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
      average(run_.world, run_.optimizer, std::array{run_.optimizer.all()}, run_.sum_of("optimizer state"));
  }

  /// Returns the mean of the replicas that have changed. The others would only hold it back. `count` is their
  /// number; by default it is read from the latest announcement, which travels beside the replicas.
  std::span<const float> mean_of_all(std::optional<std::uint64_t> count = {}) {
    mean_.resize(run_.parameters.size());
    if (has_changed(0))
      run_.parameters.read(0, mean_);
    else
      std::ranges::fill(mean_, 0.0F);
    run_.world.allreduce(mean_, Op::sum, run_.sum_of("parameters"));
    if (!base::all_finite(mean_)) throw_divergence(run_);
    simd::divide(mean_, count ? *count : contributors_in(latest_announcement()));
    return mean_;
  }

  /// The final model is the mean of the replicas. Ranks without data since the last exchange are left out.
  void leave_out_unchanged_replicas() {
    if (!may_run_out_ || policy_.graph) return;
    const std::uint64_t changed = contributors_in(announce_change(0).wait());
    if (changed > 0 && changed < static_cast<std::uint64_t>(run_.world.size()))
      run_.parameters.write(0, mean_of_all(changed));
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

  /// The announcement of a change in flight is the latest one, since announce() first waits for the change.
  void count_contributors() {
    if (changes_->needs_contributors()) changes_->set_contributors(contributors_in(latest_announcement()));
  }

  void merge_change() {
    count_contributors();
    changes_->merge();
  }

  std::vector<float> payload_;  ///< allocated only if the program asks for it
  std::vector<float> mean_;
  std::optional<ChangeExchange> changes_;
  std::uint64_t last_own_step_;  ///< the last step in which this rank had data
  std::uint64_t last_exchange_;  ///< the last step after which replicas were exchanged
};

}  // namespace

std::unique_ptr<Stepper> make_parameter_stepper(Run& run, methods::LockstepPolicy& policy) {
  return std::make_unique<ParameterStepper>(run, policy);
}

}  // namespace tutti::synchronizer
