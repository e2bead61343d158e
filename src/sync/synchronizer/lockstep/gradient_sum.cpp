#include "synchronizer/lockstep/gradient_sum.hpp"

#include <bit>
#include <utility>

#include "base/error.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::synchronizer {

GradientSum::GradientSum(const Run& run, Communicator& ranks, std::unique_ptr<Reducer> reducer)
    : run_(run),
      ranks_(ranks),
      reducer_(std::move(reducer)),
      is_ready_(run.parameters.entries().size()),
      finite_(run.workspace()) {}

void GradientSum::send(std::size_t parameter, const Control& own) {
  const Tensors::Entry& entry = run_.parameters.entries()[parameter];
  base::require(!is_ready_[parameter], "the gradient of '{}' is ready for the second time in this step",
                entry.tensor.name);
  const std::span<float> payload = reducer_->buffer();
  if (ready_count_ == 0) {
    Payload(run_, payload).seal(own, ranks_.size());
    collectives::monitor_of(ranks_)->expect(payload.size_bytes(), "gradients");
    reducer_->ready(is_ready_.size());  // the extra parameter with totals and Control
    ++passes_;
  }
  const std::span<float> gradient = payload.subspan(entry.first, entry.tensor.count);
  // With fixed micro-batches (`shards`), ranks have different data by construction, so the check is not
  // needed.
  if (run_.elastic && ranks_.size() > 1 && run_.options.reducer.shards == 0 &&
      run_.elastic->same_data.is_due())
    norm_ = norm_.value_or(0) + run_.workspace().norm(gradient);
  if (has_batch_means() && own.has_data > 0 && own.weight != 1) run_.workspace().scale(gradient, own.weight);
  finite_.add(gradient, static_cast<std::uint32_t>(parameter));
  is_ready_[parameter] = true;
  if (++ready_count_ == is_ready_.size()) {
    is_ready_.assign(is_ready_.size(), false);
    ready_count_ = 0;
  }
  reducer_->ready(parameter);
}

void GradientSum::finish(const Control& own) {
  for (std::size_t i = is_ready_.size(); i-- > 0;) {
    const bool is_complete = passes_ > 0 && ready_count_ == 0;
    if (!is_complete && !is_ready_[i]) send(i, own);
  }
  passes_ = 0;
  if (run_.options.reducer.stream) {
    // Reducer::finish() does not wait for the GPU. Without this wait, the death of another rank could go
    // unnoticed, and the program would apply an incomplete sum to its model.
    reducer_->start_all();
    ranks_.wait_all();  // the finiteness checks precede the last bucket, so they are complete too
  }
  report_if_not_finite();
  try {
    reducer_->finish();
  } catch (const DivergenceError& overflow) {  // the step of the Reducer is complete
    if (!run_.options.hooks.accepts_overflow) throw;
    if (ranks_.rank() == 0 && is_warning_due())
      collectives::log_of(run_.world)(base::Level::warning,
                                      "all ranks receive an infinite gradient. With loss scaling, ignore "
                                      "this warning. The cause is in {}",
                                      overflow.what());
  }
  await_gpu_collectives(ranks_, run_.workspace());  // a node or site may still be gathering the sum
  collectives::monitor_of(ranks_)->expect(0);
}

// Overflows are routine with loss scaling, so only the 1st, 2nd, 4th, 8th, ... bad step gives a warning.
bool GradientSum::is_warning_due() {
  return std::has_single_bit(++bad_steps_);
}

// The sum does not show which rank produced a NaN, and one step later the NaN is on all ranks. Each rank
// therefore checks its own gradient.
void GradientSum::report_if_not_finite() {
  const std::optional<std::uint32_t> parameter = finite_.take();
  if (!parameter || !is_warning_due() || !is_finite(run_.parameters)) return;
  collectives::log_of(run_.world)(
      base::Level::warning,
      "step {}: the gradient of '{}' is not finite on this rank, although the parameters are; all ranks{} "
      "receive it. Unless loss scaling skips this step, check the data and the hardware of this rank",
      run_.step + 1, run_.parameters.entries()[*parameter].tensor.name,
      ranks_.size() < run_.world.size() ? " of its replica" : "");
}

// ---- Within a replica

ReplicaGradient::ReplicaGradient(Run& run, Communicator& ranks)
    : run_(run),
      ranks_(ranks),
      sum_(run, ranks, make_gradient_reducer(run, ranks, "", run.sum_of({}, run.workspace()).algorithm)),
      counted_bytes_(ranks.traffic().bytes) {}

Control ReplicaGradient::own_control(bool has_gradient) const {
  if (has_gradient) return {.has_data = 1, .weight = run_.relative_batch(), .vote = 1};
  return {.has_data = has_data_ ? 1.0F : 0.0F};
}

Announcement& ReplicaGradient::announce(bool has_gradient) {
  return announcement_ ? *announcement_ : announcement_.emplace(ranks_, own_control(has_gradient));
}

bool ReplicaGradient::open_step(bool has_data, bool computes) {
  has_data_ = has_data;
  announcement_.reset();
  // If a rank runs out of data between two passes, its step continues, so keep the result of the last pass.
  if (has_data) mean_batch_.reset();
  return computes || announce(false).wait().has_data > 0;
}

void ReplicaGradient::ready(std::size_t parameter) {
  announce(true);
  sum_.send(parameter, own_control(true));
}

void ReplicaGradient::make_pass(bool has_gradient) {
  const Payload gradient(run_, payload());
  if (!has_gradient) gradient.clear();
  announce(has_gradient);
  sum_.finish(own_control(has_gradient));
  const Control all = announcement_->wait();
  announcement_.reset();
  mean_batch_ = all.weight / static_cast<float>(ranks_.size());
  // With Op::sum, scale the result to the mean of the local steps that the ranks would take on their own; see
  // Payload::scale_for_own_step().
  const float fraction =
      sum_.has_batch_means() ? *mean_batch_ : all.vote / static_cast<float>(run_.world.size());
  if (fraction != 1) gradient.scale_for_fraction(fraction);
}

float ReplicaGradient::complete_step() {
  if (has_data_ && (!mean_batch_ || is_sending())) make_pass(true);
  while (announce(false).wait().vote > 0) make_pass(false);
  const std::uint64_t sent = ranks_.traffic().bytes;
  if (&ranks_ != &run_.world) run_.statistics.sent_bytes += sent - std::exchange(counted_bytes_, sent);
  return mean_batch_.value_or(0);
}

void ReplicaGradient::agree_on_pace() {
  ranks_.allreduce(run_.statistics.pace, Op::min, {.name = "pace of a replica"});
}

}  // namespace tutti::synchronizer
