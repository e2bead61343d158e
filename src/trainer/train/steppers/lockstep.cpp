#include <algorithm>
#include <cmath>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator_state.hpp"
#include "partial_collectives/neighbor_exchange.hpp"
#include "simd/simd.hpp"
#include "train/agreement.hpp"
#include "train/compressed_sum.hpp"
#include "train/stepper.hpp"

namespace tutti::train {
namespace {

// Bits of a vote. The votes of all ranks are combined by OR.
constexpr std::uint64_t vote_exchange = 1;
constexpr std::uint64_t vote_stop = 2;

/// Every rank takes every step. Gradients are sent while the backward pass continues, unless ranks decide
/// after it whether to combine anything.
class LockstepStepper final : public Stepper {
 public:
  LockstepStepper(const StepContext& context, sync::LockstepPolicy& policy, const StepperStart& start)
      : context_(context),
        policy_(policy),
        step_(start.step),
        more_updates_(std::max(start.step, start.updates) - start.step),
        reductions_(start.codec_state.step),
        has_codec_arrays_(!start.codec_state.arrays.empty() || keeps_codec_state(context.options)) {
    make_reducer();
    // This is also necessary without a codec: residuals of an earlier one are added to the first gradients.
    has_residuals_ = start.codec_state.ranks > 0;
    if (has_residuals_) agreed(context.world, [&] { reducer_->restore(start.codec_state); });
  }

  StepResult advance(bool stop, std::size_t until) override {
    context_.compute_lock->acquire();
    const double begin = context_.now();
    sync::StepInfo view{.step = step_, .steps = context_.replica.total_steps()};
    if (!policy_.vote) {
      const bool exchanges = exchanges_after(view);
      if (exchanges && policy_.payload == sync::Payload::gradient) return reduce(stop, begin);
      return step_alone(own_gradient(), exchanges, stop, begin, until);
    }
    const SampleTotals mine = own_gradient();
    const double computed = context_.now();
    context_.compute_lock->release();
    const std::uint64_t vote =
        agreed_vote((policy_.vote(gradient()) ? vote_exchange : 0) | (stop ? vote_stop : 0));
    view.vote = (vote & vote_exchange) != 0;
    const bool exchanges = exchanges_after(view);
    if (!exchanges || policy_.payload == sync::Payload::parameters)
      return step_alone(mine, exchanges, (vote & vote_stop) != 0, begin, until);
    send(mine, stop);
    return finish_reduction(begin, computed);
  }

  SampleTotals sums() override {
    SampleTotals all = std::exchange(shared_, {});
    if (!std::exchange(stepped_alone_, false)) return all;
    return all += sum_over(context_.world, std::exchange(own_, {}));
  }

  bool replicas_equal() const override { return !apart_; }

  void resume(const Checkpoint& /*own*/) override { apart_ = true; }

  ReducerState codec_state() override {
    return context_.options.codec.empty() && !has_residuals_ ? ReducerState{} : reducer_->save();
  }

  std::optional<ReducerState> codec_state_alone() const override {
    // A vote has already changed the state of the policy for the step that has failed.
    if (apart_ || policy_.vote || has_codec_arrays_) return std::nullopt;
    if (context_.options.codec.empty()) return ReducerState{};
    return ReducerState{.step = reductions_, .ranks = context_.world.size()};
  }

  std::size_t updates() const override { return more_updates_ > 0 ? step_ + more_updates_ : 0; }

 private:
  bool exchanges_after(const sync::StepInfo& view) const {
    return !policy_.exchanges || policy_.exchanges(view);
  }

  /// Creates the reducer. The tail is registered last and thus reduced first, since it is known before the
  /// backward pass.
  void make_reducer() {
    ReducerOptions options = reducer_options(context_);
    options.stream = context_.replica.executor().stream();
    options.on_codec_decision = [this](std::string_view line) {
      context_.run_log.journal(line);
      const std::string text = codec_decision(line);
      if (context_.reporter != nullptr && !text.empty()) context_.reporter->decided(text);
    };
    reducer_ = std::make_unique<Reducer>(
        context_.world, reducer_parameters(*context_.replica.model().network, metadata_size), options);
  }

  std::span<float> gradient() { return reducer_->buffer().first(context_.replica.model().parameters.size()); }

  std::size_t tail() const { return context_.replica.model().network->spans().size(); }

  StepResult reduce(bool stop, double begin) {
    // Gradients are divided by the number of samples of all ranks. So parts of unequal size add up to the
    // mean.
    const auto all = static_cast<float>(context_.replica.samples_in_batch(step_));
    context_.replica.executor().forward_backward(context_.replica.batch(step_), 1.0F / all, stop, *reducer_);
    context_.compute_lock->release();
    return finish_reduction(begin, context_.now());
  }

  StepResult finish_reduction(double begin, double computed) {
    reducer_->finish();
    const double reduced = context_.now();
    ++reductions_;
    const ModelExecutor::Totals totals = context_.replica.executor().update(
        *reducer_, context_.replica.rate(step_ + 1), step_ + 1 + more_updates_);
    require_finite(context_.world, step_ + 1, totals.finite && std::isfinite(totals.loss), totals.own_loss);
    const auto samples = static_cast<double>(context_.replica.samples_in_batch(step_));
    shared_ += {static_cast<double>(totals.loss), static_cast<double>(totals.correct), samples};
    StepResult result{.step = ++step_,
                      .stop = totals.stop,
                      .loss = static_cast<double>(totals.loss) / samples,
                      .computed = computed - begin,
                      .waited = reduced - computed};
    for (const BucketTime& bucket : reducer_->bucket_times()) {
      result.exposed += bucket.exposed_seconds;
      result.gradient_bytes += bucket.bytes;
    }
    return result;
  }

  SampleTotals own_gradient() { return *context_.replica.gradient(step_, gradient()); }

  /// Starts the reduction of a gradient that is already complete.
  void send(const SampleTotals& mine, bool stop) {
    write_metadata(reducer_->gradient(tail()), mine.loss, mine.correct, stop);
    for (std::size_t i = tail() + 1; i-- > 0;) reducer_->ready(i);
  }

  std::uint64_t agreed_vote(std::uint64_t mine) {
    std::vector<std::uint64_t> all(static_cast<std::size_t>(context_.world.size()));
    context_.world.allgather(std::span<const std::uint64_t>(&mine, 1), std::span(all), {.name = "vote"});
    std::uint64_t vote = 0;
    for (const std::uint64_t one : all) vote |= one;
    return vote;
  }

  /// Takes a step with the gradient of this rank only. Then averages the replicas if `exchanges` is true. If
  /// ranks vote, `stop` is the result. Otherwise it is the request to this rank, and is sent with the next
  /// average.
  StepResult step_alone(const SampleTotals& mine, bool exchanges, bool stop, double begin,
                        std::size_t until) {
    Replica& replica = context_.replica;
    // With this factor, the mean of all such steps is the step with the gradient of all ranks, whatever the
    // sizes of their parts.
    const auto ranks = static_cast<float>(replica.ranks());
    for (float& g : gradient()) g *= ranks;
    replica.executor().apply(gradient(), replica.rate(step_ + 1), step_ + 1 + more_updates_);
    ++step_;
    stepped_alone_ = true;
    apart_ = context_.world.size() > 1;
    own_ += mine;
    StepResult result{.step = step_,
                      .stop = policy_.vote && stop,
                      .loss = mine.samples > 0 ? mine.loss / mine.samples : 0,
                      .computed = context_.now() - begin};
    wants_stop_ = wants_stop_ || stop;
    if (exchanges || step_ == until) context_.compute_lock->release();
    if (exchanges) result.stop = average(result.drift) || result.stop;
    // Without an average over all ranks, requests to stop are exchanged before the next common action.
    if (!(exchanges && !policy_.graph) && !policy_.vote && step_ == until)
      result.stop = agreed_vote(wants_stop_ ? vote_stop : 0) != 0;
    result.waited = context_.now() - begin - result.computed;
    result.exposed = result.waited;
    return result;
  }

  /// Merges this replica with the mean of the others. Returns whether any rank was asked to stop.
  bool average(ReplicaDrift& drift) {
    const sync::MomentumPolicy momentum = policy_.momentum;
    bool stop = false;
    if (policy_.graph)
      average_with(policy_.graph(step_));
    else
      stop = average_parameters(context_, momentum == sync::MomentumPolicy::average, wants_stop_, mean_);
    Model& model = context_.replica.model();
    const std::size_t count = model.parameters.size();
    drift.distance = distance(context_, std::span(mean_).first(count));
    policy_.center.merge(model.parameters, std::span(mean_).first(count));
    std::size_t at = count;
    for (const model::StateArray& array : model.optimizer->state()) {
      if (momentum == sync::MomentumPolicy::keep) break;
      if (momentum == sync::MomentumPolicy::reset) {
        if (array.may_be_reset) std::ranges::fill(array.values, 0.0F);
        continue;
      }
      std::copy_n(mean_.begin() + static_cast<std::ptrdiff_t>(at), array.values.size(), array.values.begin());
      at += array.values.size();
    }
    return stop;
  }

  /// Writes the mean of this replica and those of its peers to mean_. They are added in the order of ranks,
  /// so two peers of each other get the same result.
  void average_with(const sync::Peers& peers) {
    const std::vector<float>& own = context_.replica.model().parameters;
    const auto models = std::make_shared<partial_collectives::NeighborModels>();
    models->mine = own;
    Work(partial_collectives::start_neighbor_exchange(context_.world.state(), step_, peers, models)).wait();
    mean_.assign(own.size(), 0.0F);
    const auto add = [this](std::span<const float> values) {
      for (std::size_t i = 0; i < values.size(); ++i) mean_[i] += values[i];
    };
    std::size_t at = 0;
    const auto before = std::ranges::lower_bound(peers.from, context_.world.rank()) - peers.from.begin();
    for (; std::cmp_less(at, before); ++at)
      add(std::span(models->theirs).subspan(at * own.size(), own.size()));
    add(own);
    for (; at < peers.from.size(); ++at) add(std::span(models->theirs).subspan(at * own.size(), own.size()));
    simd::divide(mean_, peers.from.size() + 1);
  }

  StepContext context_;
  sync::LockstepPolicy& policy_;
  std::size_t step_;
  std::size_t more_updates_;    ///< optimizer steps minus training steps, from a phase with quorum rounds
  std::uint64_t reductions_;    ///< steps of the reducer, on which the random numbers of codecs depend
  bool has_codec_arrays_;       ///< whether the codec state may be more than that number
  bool has_residuals_ = false;  ///< whether residuals of an earlier codec may remain
  std::unique_ptr<Reducer> reducer_;  ///< reduces the gradient and the tail
  std::vector<float> mean_;           ///< mean of the replicas after the last exchange
  SampleTotals shared_;               ///< totals of all ranks
  SampleTotals own_;                  ///< totals of steps that this rank took alone
  bool stepped_alone_ = false;        ///< whether that has happened since the last call of sums()
  bool apart_ = false;                ///< whether ranks may have different parameters or optimizer state
  bool wants_stop_ = false;
};

}  // namespace

bool average_parameters(const StepContext& context, bool momentum, bool stop, std::vector<float>& mean) {
  Model& model = context.replica.model();
  mean.assign(model.parameters.begin(), model.parameters.end());
  if (momentum) {
    for (const model::StateArray& array : model.optimizer->state())
      mean.insert(mean.end(), array.values.begin(), array.values.end());
  }
  const bool mine = all_finite(mean);
  mean.push_back(stop ? 1.0F : 0.0F);
  context.world.allreduce(std::span(mean), Op::average, {.name = "parameters"});
  require_finite(context.world, 0, all_finite(mean), mine ? 0.0F : INFINITY);
  const bool any = mean.back() > 0;
  mean.pop_back();
  return any;
}

std::optional<double> distance(const StepContext& context, std::span<const float> from) {
  if (!context.options.log_steps || context.world.rank() != 0) return {};
  const std::vector<float>& own = context.replica.model().parameters;
  double apart = 0;
  double length = 0;
  for (std::size_t i = 0; i < own.size(); ++i) {
    const double difference = static_cast<double>(own[i]) - static_cast<double>(from[i]);
    apart += difference * difference;
    length += static_cast<double>(from[i]) * static_cast<double>(from[i]);
  }
  return length > 0 ? std::sqrt(apart / length) : 0;
}

std::vector<float> Stepper::averaged_model(const StepContext& context) {
  std::vector<float> mean;
  average_parameters(context, false, false, mean);
  return mean;
}

void Stepper::average_array(const StepContext& context, std::span<const float> own,
                            const base::ByteWriter& write) {
  constexpr std::size_t piece = 1 << 20;
  std::vector<float> mean;
  for (std::size_t at = 0; at < own.size(); at += piece) {
    const auto part = own.subspan(at, std::min(piece, own.size() - at));
    mean.assign(part.begin(), part.end());
    context.world.allreduce(std::span(mean), Op::average, {.name = "optimizer state"});
    write(std::as_bytes(std::span(mean)));
  }
}

SampleTotals sum_over(Communicator& world, const SampleTotals& own) {
  double all[3] = {own.loss, own.correct, own.samples};
  world.allreduce(std::span<double>(all), Op::sum, {.name = "sums of an epoch"});
  return {all[0], all[1], all[2]};
}

void require_finite(Communicator& world, std::size_t step, bool finite, float own_loss) {
  if (finite) return;
  const bool mine = !std::isfinite(own_loss);
  std::int32_t guilty = mine ? 1 : 0;
  world.allreduce(std::span(&guilty, 1), Op::max, {.name = "finite"});
  std::string what = step == 0 ? "parameters are not finite any more"
                     : mine    ? fmt::format("step {}: the loss is {}", step, std::abs(own_loss))
                               : fmt::format("step {}: the sum of the gradients is not finite", step);
  agree_on_error(world, mine || guilty == 0 ? what + "; try a smaller --lr" : "");
}

std::unique_ptr<Stepper> make_stepper(const StepContext& context, sync::LockstepPolicy& policy,
                                      StepperStart start) {
  if (context.placement != nullptr) return make_placed_stepper(context, start);
  return std::make_unique<LockstepStepper>(context, policy, start);
}

}  // namespace tutti::train
