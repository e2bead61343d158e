#include <algorithm>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "partial_collectives/quorum_rounds.hpp"
#include "simd/simd.hpp"
#include "train/compressed_sum.hpp"
#include "train/replay.hpp"
#include "train/stepper.hpp"

namespace tutti::train {
namespace {

using partial_collectives::QuorumRounds;
using partial_collectives::Round;
using sync::LatePolicy;

std::vector<sync::RankProgress> paces_of(std::span<const partial_collectives::RankReport> reports) {
  std::vector<sync::RankProgress> progress;
  for (const partial_collectives::RankReport& report : reports)
    progress.push_back({.made = report.made, .took = Seconds(report.took), .busy = Seconds(report.busy)});
  return progress;
}

/// All replicas take the same steps, one for each round, but not at the same time. A round with K ranks
/// counts as K / ranks of a step. So a run uses as many gradients as one in lockstep.
class QuorumStepper final : public Stepper {
 public:
  QuorumStepper(const StepContext& context, const sync::QuorumPolicy& policy, StepperStart start)
      : context_(context),
        policy_(policy),
        count_(context.replica.model().parameters.size()),
        ranks_(static_cast<std::size_t>(context.world.size())),
        parts_(start.step * ranks_),
        version_(start.rounds),
        updates_(std::max(start.step, start.updates)),
        next_batch_(start.step),
        until_(start.until),
        replay_(context.replay),
        mine_(count_ + (by_gradients() ? tail_size_ : 0)),
        rounds_(context.world, options(std::move(start.codec_state)), context.clock) {
    // A gradient that would be dropped need not be finished.
    if (policy_.late == LatePolicy::drop && !replay_)
      context_.replica.set_cancel_check(
          [this](Seconds most) { return rounds_.await_members(version_ + 1, most); });
  }

  ~QuorumStepper() override { context_.replica.set_cancel_check({}); }

  StepResult advance(bool stop, std::size_t /*until*/) override {
    const double begin = context_.now();
    if (stop) rounds_.raise_flag(partial_collectives::flag_stop);
    if (!offered_) contribute();
    const double computed = context_.now();
    Round round = rounds_.take();
    const double waited = context_.now() - computed;
    version_ = round.number;
    over_ = round.last;
    if (context_.world.rank() == 0) context_.run_log.journal(journal_line(round));
    account(round);
    ReplicaDrift drift{.staleness = staleness(round)};
    const double loss = by_gradients() ? take_gradients(round) : take_parameters(round, drift);
    parts_ += static_cast<std::size_t>(round.count);
    const std::size_t step = parts_ / ranks_;
    return {.step = step,
            // In a replay, the last round may be that in which the original run was stopped.
            .stop = round.stopped || (round.last && step < until_),
            .loss = loss,
            .computed = computed - begin,
            .waited = waited,
            .exposed = waited,
            .gradient_bytes = count_ * sizeof(float),
            .sent_bytes = round.sent_bytes,
            .drift = drift};
  }

  SampleTotals sums() override {
    const SampleTotals sums = std::exchange(sums_, {});
    // The totals of gradients were summed with them.
    return by_gradients() ? sums : sum_over(context_.world, sums);
  }

  bool replicas_equal() const override { return true; }

  /// With parameters as payload, each rank has an optimizer state of its own.
  bool states_differ() const override { return !by_gradients() && ranks_ > 1; }

  std::size_t updates() const override { return updates_; }

  std::uint64_t rounds() const override { return version_; }

  std::optional<ReducerState> codec_state_alone() const override {
    return by_gradients() && coded_ == nullptr ? std::optional(ReducerState{}) : std::nullopt;
  }

  /// Returns nothing before the last round, since other ranks may still add gradients to later ones.
  ReducerState codec_state() override { return over_ && coded_ != nullptr ? coded_->save() : ReducerState{}; }

 private:
  /// Number of values after a gradient: loss, correct, samples, and the fraction of a batch.
  static constexpr std::size_t tail_size_ = 4;

  bool by_gradients() const { return policy_.payload == sync::Payload::gradient; }

  /// Returns the function that adds up compressed gradients. Null if nothing is compressed.
  partial_collectives::StartSum coded_sum(ReducerState saved) {
    const auto coded = std::make_shared<CompressedSum>(context_, tail_size_);
    coded->restore(std::move(saved));
    if (coded->is_exact()) return {};
    coded_ = coded.get();
    return [coded](Communicator& ranks, std::span<float> values) { return coded->start(ranks, values); };
  }

  partial_collectives::RoundsOptions options(ReducerState saved) {
    partial_collectives::RoundsOptions options{.count = mine_.size(),
                                               .stale = policy_.late == LatePolicy::stale,
                                               .first = version_ + 1,
                                               .contributions = until_ * ranks_ - parts_};
    if (replay_)
      options.contributions = std::min(options.contributions, replay_->count_contributions(options.first));
    if (by_gradients())
      options.sum = coded_sum(std::move(saved));
    else
      options.initial_contribution = context_.replica.model().parameters;
    if (context_.world.rank() != 0) return options;
    // Another thread calls this function, so it shares only constant data with this one.
    options.plan = [rule = policy_.rule, replay = replay_, ranks = ranks_, begin = parts_,
                    steps = context_.replica.total_steps()](
                       std::uint64_t round, std::uint64_t so_far,
                       std::span<const partial_collectives::RankReport> reports) {
      partial_collectives::RoundsOptions::Plan plan;
      if (replay) plan.exactly = replay->members(round);
      const sync::StepInfo view{.step = (begin + so_far) / ranks, .steps = steps};
      if (plan.exactly.empty()) plan.limit = rule(view, paces_of(reports));
      return plan;
    };
    return options;
  }

  void contribute() {
    std::optional<Replay::Contribution> known;
    if (replay_) {
      known = replay_->contribution(context_.world.rank(), version_);
      if (!known) return;
      next_batch_ = known->batch;
    }
    const partial_collectives::ContributionId contribution{.version = version_, .batch = next_batch_};
    if (known) {
      if (!known->in_time && policy_.late != LatePolicy::carry) return;
      rounds_.begin(contribution);
    } else if (!rounds_.begin_in_time(contribution)) {
      return;
    }
    const std::span values = std::span(mine_).first(count_);
    Model& model = context_.replica.model();
    const std::optional<SampleTotals> made = context_.replica.gradient(next_batch_, values);
    ++next_batch_;
    if (!made) return;
    const SampleTotals sums = *made;
    if (by_gradients()) {
      mine_[count_] = static_cast<float>(sums.loss);
      mine_[count_ + 1] = static_cast<float>(sums.correct);
      mine_[count_ + 2] = static_cast<float>(sums.samples);
      for (std::size_t i = 0; i < carried_.size(); ++i) mine_[i] += carried_[i];
      // Carried gradients do not count here.
      const auto all = static_cast<double>(context_.replica.samples_in_batch(next_batch_ - 1));
      mine_[count_ + 3] = static_cast<float>(sums.samples / all);
    } else {
      sums_ += sums;
      for (float& g : values) g *= static_cast<float>(ranks_);
      context_.replica.executor().apply(values, context_.replica.rate(parts_ / ranks_ + 1), ++updates_);
      std::ranges::copy(model.parameters, mine_.begin());
    }
    offered_ = true;
    if (known && !known->in_time) return;  // it was late in the original run, too
    // A rank that is always late would otherwise never contribute.
    rounds_.offer(mine_, !carried_.empty());
  }

  /// Decides whether the last contribution of this rank is used again.
  void account(const Round& round) {
    if (!offered_) return;
    if (round.mine) {
      carried_.clear();
      offered_ = false;
    } else if (policy_.late == LatePolicy::drop) {
      offered_ = false;
    } else if (policy_.late == LatePolicy::carry && carried_.empty()) {
      carried_.assign(mine_.begin(), mine_.end());
      offered_ = false;
    }
  }

  double take_gradients(Round& round) {
    const std::span gradient = std::span(round.sum).first(count_);
    const float* const tail = round.sum.data() + count_;
    const float own = offered_ || round.mine ? mine_[count_] : 0.0F;
    require_finite(context_.world, parts_ / ranks_ + 1, all_finite(round.sum), own);
    float rate = context_.replica.rate(parts_ / ranks_ + 1);
    if (const float part = tail[3]; std::cmp_less(round.count, ranks_) && part > 0) {
      for (float& g : gradient) g /= part;  // the mean over the samples that were used
      if (policy_.sum) rate *= part;
    }
    context_.replica.executor().apply(gradient, rate, ++updates_);
    const SampleTotals sums{tail[0], tail[1], tail[2]};
    sums_ += sums;
    return sums.samples > 0 ? sums.loss / sums.samples : 0;
  }

  /// Returns the mean age of the contributions. Empty on other ranks than 0, which have no reports.
  static std::optional<double> staleness(const Round& round) {
    double sum = 0;
    for (std::size_t r = 0; r < round.reports.size(); ++r) {
      if (round.members[r] != 0)
        sum += static_cast<double>(round.number - 1 - round.reports[r].contribution.version);
    }
    if (round.reports.empty() || round.count == 0) return {};
    return sum / static_cast<double>(round.count);
  }

  double take_parameters(Round& round, ReplicaDrift& drift) {
    require_finite(context_.world, 0, all_finite(round.sum), 0);
    simd::divide(round.sum, ranks_);
    drift.distance = distance(context_, round.sum);
    std::ranges::copy(round.sum, context_.replica.model().parameters.begin());
    return 0;
  }

  StepContext context_;
  const sync::QuorumPolicy& policy_;
  std::size_t count_;
  std::size_t ranks_;
  std::size_t parts_;      ///< gradients that were applied; each counts as 1 / ranks of a step
  std::uint64_t version_;  ///< number of rounds that this replica contains
  std::size_t updates_;
  std::uint64_t next_batch_;  ///< number of the next batch of this rank
  std::size_t until_;
  std::shared_ptr<const Replay> replay_;
  std::vector<float> mine_;     ///< contribution of this rank
  std::vector<float> carried_;  ///< gradients that were too late, for the next contribution
  bool offered_ = false;
  bool over_ = false;
  SampleTotals sums_;
  CompressedSum* coded_ = nullptr;  ///< belongs to rounds_; null if nothing is compressed
  QuorumRounds rounds_;             ///< is destroyed first, since its thread uses the others
};

}  // namespace

std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::QuorumPolicy& policy,
                                      StepperStart start) {
  return std::make_unique<QuorumStepper>(context, policy, std::move(start));
}

}  // namespace tutti::train
