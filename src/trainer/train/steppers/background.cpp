#include <algorithm>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator_state.hpp"
#include "partial_collectives/quorum_rounds.hpp"
#include "simd/simd.hpp"
#include "train/agreement.hpp"
#include "train/replay.hpp"
#include "train/stepper.hpp"
#include "train/trainer.hpp"

namespace tutti::train {
namespace {

using partial_collectives::QuorumRounds;
using partial_collectives::Round;

/// Ranks take steps of their own, while their parameters are averaged in rounds in the background. Results
/// are merged between two steps. All ranks together take as many steps as in lockstep, and fast ones take
/// more of them. The rounds end before each common action of all ranks.
///
/// A mean of the replicas is several steps old when it arrives. So the replica is merged as it was without
/// the steps that this rank has taken since its contribution, and then they are added again. Otherwise each
/// merge would undo a part of them. (Zhou et al., DaSGD, 2020, average with a delay in the same way.)
///
/// Only replicas with new steps are averaged, since older ones would hold the others back. Contributions also
/// contain the number of completed steps. A slow rank thus uses the learning rate of the others.
class BackgroundStepper final : public Stepper {
 public:
  BackgroundStepper(const StepContext& context, sync::BackgroundPolicy& policy, std::size_t step)
      : context_(context),
        policy_(policy),
        count_(context.replica.model().parameters.size()),
        ranks_(static_cast<std::uint64_t>(context.world.size())),
        gradient_(count_),
        moved_(count_),
        moved_since_offer_(count_),
        replay_(context.replay),
        step_(step),
        taken_(step) {
    // A slow rank does not finish what the others do not wait for.
    if (!replay_)
      context_.replica.set_cancel_check([this](Seconds most) { return rounds_ && rounds_->enough(most); });
  }

  ~BackgroundStepper() override { context_.replica.set_cancel_check({}); }

  StepResult advance(bool stop, std::size_t until) override {
    if (!rounds_) begin(until);
    until_ = until;
    const double begin = context_.now();
    if (stop) rounds_->raise_flag(partial_collectives::flag_stop);
    const SampleTotals mine = step_alone(until);
    const double computed = context_.now();
    drift_ = {};
    while (takes_next()) merge(rounds_->take());
    const bool ends = is_over();
    if (ends) end();
    if (ends && !stopped_) step_ = until;
    const double waited = context_.now() - computed;
    return {.step = step_,
            .stop = stopped_,
            .loss = mine.samples > 0 ? mine.loss / mine.samples : 0,
            .computed = computed - begin,
            .waited = waited,
            .exposed = waited,
            .gradient_bytes = count_ * sizeof(float),
            .sent_bytes = std::exchange(sent_bytes_, 0),
            .drift = drift_};
  }

  SampleTotals sums() override { return sum_over(context_.world, std::exchange(own_, {})); }

  bool replicas_equal() const override { return context_.world.size() == 1; }

  void save(Checkpoint& own) override { own.step = taken_; }

  void resume(const Checkpoint& own) override { taken_ = own.step; }

 private:
  bool takes_next() {
    if (stopped_ || over_) return false;
    if (replay_) return merged_since_ < replay_->merged_rounds(context_.world.rank(), part_, taken_);
    return rounds_->ready() || taken_ - answered_ > policy_.max_staleness;
  }

  /// Whether this part of the run has ended for this rank.
  bool is_over() const {
    if (stopped_ || over_) return true;
    if (replay_) return taken_ >= replay_->last_step_of(context_.world.rank(), part_);
    return rounds_->enough(Seconds(0)) || taken_ - first_step_ >= enough_;
  }

  void begin(std::size_t until) {
    first_step_ = taken_;
    enough_ = ranks_ * (until - step_);
    partial_collectives::RoundsOptions options{
        .count = count_ + 1, .stale = true, .graph = policy_.graph, .first = next_round_};
    if (replay_)
      options.contributions = replay_->count_contributions(next_round_);
    else
      options.enough = enough_;
    if (context_.world.rank() == 0) {
      options.plan = [quorum = policy_.quorum, replay = replay_](
                         std::uint64_t round, std::uint64_t,
                         std::span<const partial_collectives::RankReport>) {
        partial_collectives::RoundsOptions::Plan plan{.limit = {.quorum = quorum}};
        if (replay) plan.exactly = replay->members(round);
        return plan;
      };
    }
    rounds_.emplace(context_.world, std::move(options), context_.clock);
    answered_ = taken_;
    over_ = false;
    offered_ = false;
    std::ranges::fill(moved_, 0.0F);
  }

  SampleTotals step_alone(std::size_t until) {
    Replica& replica = context_.replica;
    merged_since_ = 0;
    rounds_->begin({.version = taken_, .batch = taken_});
    if (replay_ && is_over()) return {};  // it was too slow to take a step in this part
    const std::optional<SampleTotals> mine = replica.gradient(taken_, gradient_);
    if (!mine) return {};
    for (float& g : gradient_) g *= static_cast<float>(ranks_);
    const std::size_t next = std::min(step_ + 1, until);
    const std::vector<float>& parameters = replica.model().parameters;
    before_ = parameters;
    replica.executor().apply(gradient_, replica.rate(next), taken_ + 1);
    for (std::size_t i = 0; i < count_; ++i) {
      const float change = parameters[i] - before_[i];
      moved_[i] += change;
      moved_since_offer_[i] += change;
    }
    own_ += *mine;
    offer(next);
    ++taken_;
    // The number of steps of all ranks is known at the end. Until then, this is an estimate.
    step_ = std::min(next, until - 1);
    return *mine;
  }

  /// Offers the replica if the last one that was offered has been merged. In a replay, offers what was used
  /// the first time. `step` is the number of steps that the run has completed.
  void offer(std::size_t step) {
    if (replay_) {
      const auto made = replay_->contribution(context_.world.rank(), taken_);
      if (!made || !made->in_time) return;
      while (!rounds_->await_members(offered_for_, Seconds(1))) {
      }
      offered_for_ = made->round;
    } else if (offered_) {
      rounds_->withhold();
      return;
    }
    offered_ = true;
    std::ranges::fill(moved_since_offer_, 0.0F);
    contribution_ = context_.replica.model().parameters;
    contribution_.push_back(static_cast<float>(step));
    rounds_->offer(contribution_);
  }

  void merge(Round round) {
    note(round);
    ++merged_since_;
    merges_.push_back(taken_);
    if (round.mine) {
      answered_ = taken_;
      moved_ = moved_since_offer_;
      offered_ = false;
    }
    std::vector<float>& own = context_.replica.model().parameters;
    for (std::size_t i = 0; i < count_; ++i) own[i] -= moved_[i];
    // The sum over peers lacks the replica of this rank.
    if (policy_.graph) {
      for (std::size_t i = 0; i < count_; ++i) round.sum[i] += own[i];
      round.sum.back() += static_cast<float>(step_);
      ++round.parts;
    }
    if (round.parts > 0) {
      simd::divide(round.sum, round.parts);
      const auto mean = std::span(round.sum).first(count_);
      step_ = std::min(std::max(step_, static_cast<std::size_t>(round.sum.back())), until_ - 1);
      drift_.distance = distance(context_, mean);
      policy_.center.merge(own, mean);
    }
    if (!round.reports.empty() && round.mine)
      drift_.staleness = static_cast<double>(taken_ - 1 - round.reports.front().contribution.version);
    for (std::size_t i = 0; i < count_; ++i) own[i] += moved_[i];
  }

  /// Records the end of a round. Every rank does this for every round, so all stop after the same one.
  void note(const Round& round) {
    if (!all_finite(round.sum)) {
      constexpr const char* what = "parameters are not finite any more; try a smaller --lr";
      // The other ranks do not know the models of this rank's peers.
      if (policy_.graph) throw DivergedAlone(what);
      agree_on_error(context_.world, what);
    }
    if (context_.world.rank() == 0) context_.run_log.journal(journal_line(round));
    next_round_ = round.number + 1;
    stopped_ = round.stopped || (replay_ && round.number == replay_->last_round());
    over_ = round.last;
    sent_bytes_ += round.sent_bytes;
  }

  /// Ends the rounds, and waits until all ranks have done so.
  void end() {
    rounds_->raise_flag(partial_collectives::flag_done);
    while (!over_) note(rounds_->take());
    rounds_.reset();
    ++part_;
    const auto lines = context_.world.state().gather_texts(
        journal_line(context_.world.rank(), std::exchange(merges_, {}), taken_), "journal");
    for (const std::string& line : lines) context_.run_log.journal(line);
  }

  StepContext context_;
  sync::BackgroundPolicy& policy_;
  std::size_t count_;
  std::uint64_t ranks_;
  std::vector<float> gradient_;
  std::vector<float> contribution_;  ///< last offer: the replica and the number of completed steps
  std::vector<float> before_;        ///< parameters before the last step
  std::vector<float> moved_;         ///< sum of own steps since the contribution in the last merged round
  std::vector<float> moved_since_offer_;  ///< sum of own steps since the last offer
  bool offered_ = false;                  ///< whether the last offer is not merged yet
  std::shared_ptr<const Replay> replay_;
  std::uint64_t next_round_ = 1;
  std::uint64_t offered_for_ = 0;      ///< in a replay: the round that this rank's last offer is for
  std::size_t merged_since_ = 0;       ///< rounds that were merged since the last step
  std::vector<std::uint64_t> merges_;  ///< steps after which a round was merged
  std::size_t step_;                   ///< completed steps of the run
  std::size_t until_ = 0;              ///< last step of this part of the run
  std::size_t taken_;                  ///< completed steps of this rank, including those of earlier steppers
  std::size_t part_ = 0;               ///< number of the part of the run between two common actions
  std::size_t first_step_ = 0;         ///< value of taken_ when this part began
  std::uint64_t enough_ = 0;           ///< steps of all ranks together after which this part ends
  std::size_t answered_ = 0;           ///< latest step whose parameters the other ranks are known to have
  bool stopped_ = false;
  bool over_ = false;
  SampleTotals own_;
  ReplicaDrift drift_;            ///< values of the last merge in this step
  std::uint64_t sent_bytes_ = 0;  ///< payload sent since the last step
  std::optional<QuorumRounds> rounds_;
};

}  // namespace

std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::BackgroundPolicy& policy,
                                      StepperStart start) {
  return std::make_unique<BackgroundStepper>(context, policy, start.step);
}

}  // namespace tutti::train
