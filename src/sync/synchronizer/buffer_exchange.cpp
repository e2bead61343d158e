#include "synchronizer/buffer_exchange.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "collectives/communicator/internal.hpp"
#include "synchronizer/checks.hpp"

namespace tutti::synchronizer {
namespace {

// A comparison is an allreduce with Op::max. Its buffer has the two fields below, followed by each hash and
// the complement of that hash, whose maximum gives the smallest hash.
constexpr std::size_t candidate_field = 0;
constexpr std::size_t fit_source_field = 1;  ///< 1 if the planned source is healthy and has trained
constexpr std::size_t first_hash_field = 2;

/// The lowest bits of a packed Candidate hold this mask minus the rank, so that the lowest rank wins a tie.
constexpr std::uint64_t candidate_rank_mask = (1U << 20U) - 1;

std::vector<std::uint64_t> comparison_of(const BufferHashes& hashes, const Candidate& own, Rank rank,
                                         bool is_active_source) {
  const std::uint64_t health = own.is_healthy && !hashes.has_nan() ? 1 : 0;
  const auto pace = static_cast<std::uint64_t>(own.pace * 255);
  std::vector<std::uint64_t> fields(first_hash_field);
  fields[candidate_field] = (health << 63U) | (own.last_gradient_step << 28U) | (pace << 20U) |
                            (candidate_rank_mask - static_cast<std::uint64_t>(rank));
  fields[fit_source_field] = is_active_source ? health : 0;
  for (const std::uint64_t hash : hashes.values()) fields.insert(fields.end(), {hash, ~hash});
  return fields;
}

BufferPlan plan_from(std::span<const std::uint64_t> comparison) {
  BufferPlan plan{.source = static_cast<Rank>(~comparison[candidate_field] & candidate_rank_mask)};
  const std::span<const std::uint64_t> extremes = comparison.subspan(first_hash_field);
  for (std::size_t i = 0; i < extremes.size() / 2; ++i) {
    if (extremes[2 * i] != ~extremes[2 * i + 1]) plan.buffers.push_back(i);
  }
  return plan;
}

template <class T>
void load_vector(const State& state, std::string_view name, std::vector<T>& to) {
  const std::span<const T> values = state.array<T>(name);
  to.assign(values.begin(), values.end());
}

}  // namespace

bool BufferHashes::update() {
  const std::vector<std::uint64_t> before = hashes_;
  hashes_.resize(buffers_.entries().size());
  has_nan_ = false;
  for (std::size_t i = 0; i < hashes_.size(); ++i) {
    const Tensors::Entry& entry = buffers_.entries()[i];
    if (!before.empty() && options_.hooks.is_constant && options_.hooks.is_constant(entry.index)) continue;
    // For a small buffer, one copy to the host is faster than two kernels.
    Workspace& where = entry.tensor.count > small_tensor_elements ? *entry.home : workspace::host();
    hashes_[i] = 0;
    const auto add = [&](std::size_t first, std::span<float> values) {
      hashes_[i] += where.hash({values.data()}, values.size(), first);
      has_nan_ = has_nan_ || std::isnan(where.norm(values));
    };
    buffers_.inspect(entry.range(), add, where);
  }
  return hashes_ != before;
}

Candidate candidate_of(const Run& run, bool is_healthy) {
  return {is_healthy, run.last_gradient_step, run.statistics.pace};
}

AveragedModel recently_trained_ranks(Communicator& world, const Candidate& own) {
  constexpr std::int64_t max_age = 8;  // in steps; about as long as batch normalization remembers
  const std::int64_t last_step = own.is_healthy ? static_cast<std::int64_t>(own.last_gradient_step) : -1;
  const std::vector<std::int64_t> all = world.allgather_value(last_step, {.name = "last steps"});
  const std::int64_t newest = std::ranges::max(all);
  const std::int64_t oldest = newest == 0 ? 0 : std::max<std::int64_t>(1, newest - max_age);
  const auto stale = std::ranges::count_if(all, [&](std::int64_t step) { return step < oldest; });
  return {.includes_this_rank = last_step >= oldest, .left_out = static_cast<Rank>(stale)};
}

std::vector<base::Range> BufferPlan::ranges_in(const Tensors& tensors) const {
  std::vector<base::Range> ranges;
  for (const std::uint64_t buffer : buffers) append_range(ranges, tensors.entries()[buffer].range());
  return ranges;
}

BufferPlan compare_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own) {
  if (hashes.buffers().size() == 0) return {};
  std::vector<std::uint64_t> comparison = comparison_of(hashes, own, world.rank(), false);
  world.allreduce(comparison, Op::max, {.name = "hashes of buffers"});
  return plan_from(comparison);
}

BufferPlan equalize_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own) {
  BufferPlan plan = compare_buffers(world, hashes, own);
  // Write only after everything has arrived, so that a failure cannot leave a mix of two ranks' buffers.
  std::vector<TensorValues> received;
  broadcast_to_copies(world, hashes.buffers(), plan.ranges_in(hashes.buffers()), received, plan.source);
  std::ranges::for_each(received, &TensorValues::write);
  return plan;
}

// ---- Rounds

// Each generation of an elastic run begins with equalize(), so only step 0 counts as a first step there.
BufferExchange::BufferExchange(Run& run)
    : run_(run), hashes_(run.copied_buffers, run.options), first_step_(run.elastic ? 0 : run.step) {
  if (is_enabled()) hashes_.update();
}

bool BufferExchange::reports_change() {
  if (is_enabled() && is_idle_ && !has_changed_) has_changed_ = hashes_.update();
  return has_changed_;
}

void BufferExchange::start(std::uint64_t delay, bool is_healthy) {
  if (!is_enabled()) return;
  Round& round = round_.emplace(Round{.due = run_.step + delay, .is_delayed = delay > 0});
  const bool has_trained = run_.last_gradient_step > std::exchange(last_start_, run_.step);
  if (is_idle_) return;
  Communicator& world = run_.world;
  const bool is_source = world.rank() == plan_.source;
  hashes_.update();
  round.comparison =
      comparison_of(hashes_, candidate_of(run_, is_healthy), world.rank(), is_source && has_trained);
  round.works.push_back(world.allreduce_async(round.comparison, Op::max, {.name = "hashes of buffers"}));
  run_.buffer_bytes = 0;
  if (plan_.buffers.empty()) return;
  for (const base::Range& range : plan_.ranges_in(run_.copied_buffers)) {
    round.values.resize(round.values.size() + range.size());
    if (is_source) run_.copied_buffers.read(range.first, std::span(round.values).last(range.size()));
  }
  run_.buffer_bytes = round.values.size() * sizeof(float);
  round.works.push_back(world.broadcast_async(round.values, plan_.source, {.name = "buffers"}));
}

void BufferExchange::receive(bool any_change) {
  run_.wait_for(round_->works, workspace::host());
  round_->is_received = true;
  if (any_change) is_idle_ = false;
}

void BufferExchange::merge(bool is_healthy, bool are_all_healthy) {
  const Round round = *std::exchange(round_, std::nullopt);
  if (round.comparison.empty()) {
    if (!is_idle_ && !round.is_delayed) equalize(is_healthy);
    return;
  }
  BufferPlan needed = plan_from(round.comparison);
  const bool is_source_fit =
      needed.source == plan_.source || (round.is_delayed && round.comparison[fit_source_field] != 0);
  const bool is_usable = is_source_fit && are_all_healthy;
  const bool is_complete = is_usable && std::ranges::includes(plan_.buffers, needed.buffers);
  if (!round.is_delayed && !is_complete && !needed.buffers.empty()) return equalize(is_healthy);
  if (is_usable) write(round, needed);
  plan_ = std::move(needed);
}

void BufferExchange::write(const Round& round, const BufferPlan& needed) const {
  std::span<const float> rest = round.values;
  std::size_t needed_values = 0;
  for (const std::uint64_t buffer : plan_.buffers) {
    const base::Range range = run_.copied_buffers.entries()[buffer].range();
    if (std::ranges::binary_search(needed.buffers, buffer)) {
      if (run_.world.rank() != plan_.source) run_.copied_buffers.write(range.first, rest.first(range.size()));
      needed_values += range.size();
    }
    rest = rest.subspan(range.size());
  }
  warn_if_large(needed_values);
}

void BufferExchange::warn_if_large(std::size_t values) const {
  constexpr std::size_t negligible_bytes = 1 << 18;
  const std::size_t bytes = values * sizeof(float);
  // Most codecs send at most one byte per parameter.
  const std::size_t model_bytes = run_.parameters.size() * (run_.codec.empty() ? sizeof(float) : 1);
  if (run_.world.rank() != 0 || bytes <= std::max(model_bytes, negligible_bytes)) return;
  collectives::log_of(run_.world)
      .once(
          base::Level::warning,
          "buffers that change in training add {:.1f} MB to each exchange of the model, whose {} parameters "
          "take less; if each replica may keep its own, as with a queue, leave them out of the tensors, or "
          "in PyTorch list their names in model._ddp_params_and_buffers_to_ignore",
          static_cast<double>(bytes) / 1e6, run_.parameters.size());
}

void BufferExchange::equalize(bool is_healthy) {
  if (!is_enabled()) return;
  if (hashes_.update() && is_idle_) has_changed_ = true;
  equalize_unchanged(is_healthy);
}

void BufferExchange::equalize_unchanged(bool is_healthy) {
  if (!is_enabled()) return;
  plan_ = equalize_buffers(run_.world, hashes_, candidate_of(run_, is_healthy));
  if (!plan_.buffers.empty()) is_idle_ = false;
}

// ---- Saved state

void BufferExchange::save(State& own) {
  if (!is_enabled()) return;
  State state;
  state.set_integer("layout", hash_of_layout(run_.copied_buffers));
  state.set_integer("first_step", first_step_);
  state.set_integer("last_start", last_start_);
  state.set_integer("has_changed", reports_change() ? 1 : 0);
  state.set_integer("is_idle", is_idle_ ? 1 : 0);
  state.set_integer("source", static_cast<std::uint64_t>(plan_.source));
  state.set_array("planned", plan_.buffers);
  if (round_ && round_->is_received) {
    state.set_integer("due", round_->due);
    state.set_array("comparison", round_->comparison);
    state.set_array("values", round_->values);
  }
  own.add(buffers_prefix, state);
}

void BufferExchange::restore(const State& state) {
  const State saved = state.part(buffers_prefix);
  if (saved.find_integer("layout") != hash_of_layout(run_.copied_buffers)) return;
  first_step_ = saved.integer("first_step");
  last_start_ = saved.integer("last_start");
  has_changed_ = saved.integer("has_changed") != 0;
  is_idle_ = saved.integer("is_idle") != 0;
  plan_.source = static_cast<Rank>(saved.integer("source"));
  load_vector(saved, "planned", plan_.buffers);
  if (!saved.contains("due")) return;
  round_ = Round{.due = saved.integer("due"), .is_delayed = true, .is_received = true};
  load_vector(saved, "comparison", round_->comparison);
  load_vector(saved, "values", round_->values);
}

// ---- Other methods

BufferDriftCheck::BufferDriftCheck(const Run& run) : run_(run), hashes_(run.copied_buffers, run.options) {
  hashes_.update();
}

void BufferDriftCheck::after_gradient() {
  if (!std::has_single_bit(++gradients_) || !hashes_.update()) return;
  collectives::log_of(run_.world)
      .once(base::Level::warning,
            "buffers of the model change in training, but the method '{}' lets them drift apart, and the "
            "final model has those of one replica; if the parameters depend on them, as on a codebook, use "
            "bsp, local or auto",
            run_.options.method);
}

}  // namespace tutti::synchronizer
