#include "synchronizer/change_exchange.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "base/finite.hpp"
#include "base/random.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "reducer/states.hpp"
#include "simd/simd.hpp"

namespace tutti::synchronizer {
namespace {

/// Returns where a fragment begins: at its share of the elements, or else at the start of the row that
/// contains that element, so that codecs such as powersgd see matrices.
std::size_t start_of_fragment(const Tensors& parameters, std::size_t fragment, std::size_t fragments) {
  const std::size_t element = base::part_of(parameters.size(), fragment, fragments).first;
  for (const Tensors::Entry& entry : parameters.entries()) {
    if (element >= entry.range().last) continue;
    const std::size_t width = entry.tensor.rows > 0 ? entry.tensor.count / entry.tensor.rows : 1;
    return element - (element - entry.first) % width;
  }
  return parameters.size();
}

/// Describes the parts of tensors in a range for a Reducer, which needs at least one.
std::vector<Reducer::Parameter> slices_in(const Tensors& parameters, base::Range range) {
  std::vector<Reducer::Parameter> slices;
  for (const Tensors::Entry& entry : parameters.entries()) {
    const std::size_t first = std::max(range.first, entry.first);
    const std::size_t last = std::min(range.last, entry.range().last);
    if (first >= last) continue;
    const std::size_t rows =
        entry.tensor.rows > 0 ? (last - first) / (entry.tensor.count / entry.tensor.rows) : 0;
    slices.push_back({.name = entry.tensor.name, .count = last - first, .rows = rows});
  }
  if (slices.empty()) slices.push_back({.name = "(empty fragment)", .compress = false});
  return slices;
}

std::string name_in(std::size_t fragment, std::string_view array) {
  return fmt::format("{}{}/{}", fragments_prefix, fragment, array);
}

std::string prefix_of_codec(std::size_t fragment) {
  return fmt::format("{}{}/", method_codecs_prefix, fragment);
}

}  // namespace

ChangeExchange::ChangeExchange(Run& run, methods::Center& center, std::size_t fragments)
    : run_(run), center_(center) {
  ReducerOptions options = run.options.reducer;
  options.op = Op::sum;
  // All of a fragment is known at once, and one bucket needs the fewest operations in flight.
  options.bucket_bytes = options.first_bucket_bytes = std::numeric_limits<std::size_t>::max() / 2;
  for (std::size_t i = 0; i < fragments; ++i) {
    const base::Range range{start_of_fragment(run.parameters, i, fragments),
                            start_of_fragment(run.parameters, i + 1, fragments)};
    std::vector<Reducer::Parameter> slices = slices_in(run.parameters, range);
    options.seed = base::mix(run.options.reducer.seed + i);
    Fragment fragment{.range = range, .reducer = nullptr, .slices = slices.size(), .sent_at = run.step};
    fragment.reducer = std::make_unique<Reducer>(run.world, std::move(slices), options);
    fragments_.push_back(std::move(fragment));
  }
  // A replica that is only pulled towards the center differs from it anyway.
  if (run.may_round && center.replaces_replica()) rounded_center_ = run.parameters.read_all();
}

void ChangeExchange::start(std::size_t fragment, std::uint64_t due) {
  Fragment& part = fragments_[fragment];
  const std::span<float> change = part.reducer->buffer();
  run_.parameters.read(part.range.first, change);
  if (due > run_.step)
    sent_.assign(change.begin(), change.end());
  else
    sent_.clear();
  const auto base = (rounds_center() ? std::span<const float>(rounded_center_) : center_.values())
                        .subspan(part.range.first);
  for (std::size_t i = 0; i < change.size(); ++i) change[i] -= base[i];

  flight_ = Flight{.fragment = fragment,
                   .due = due,
                   .sent_before = std::exchange(part.sent_at, run_.step),
                   .began = run_.call_began};
  ++part.exchanges;
  // In this order, the Reducer never rearranges its buffer.
  for (std::size_t slice = part.slices; slice-- > 0;) part.reducer->ready(slice);
  if (due > run_.step) part.reducer->start_all();
}

void ChangeExchange::await() {
  if (!flight_ || flight_->has_arrived) return;
  fragments_[flight_->fragment].reducer->finish();
  flight_->has_arrived = true;
}

void ChangeExchange::merge() {
  await();
  const Flight flight = *std::exchange(flight_, std::nullopt);
  const base::Range range = fragments_[flight.fragment].range;
  const std::span<float> change = fragments_[flight.fragment].reducer->buffer();
  if (!base::all_finite(change)) throw_divergence(run_);
  if (const std::uint64_t ranks = flight.contributors.value_or(0); ranks > 1) simd::divide(change, ranks);
  center_.move_by(range.first, change);
  const std::span<const float> center = center_.values().subspan(range.first, range.size());
  run_.count_exchange({}, run_.distance_to(center, range.first), flight.began);

  // sent_ becomes the steps since start().
  run_.parameters.update(range, [&](std::size_t first, std::span<float> replica) {
    const std::size_t at = first - range.first;
    if (sent_.empty()) return center_.pull(first, replica);
    for (std::size_t i = 0; i < replica.size(); ++i) {
      sent_[at + i] = replica[i] - sent_[at + i];
      replica[i] = center[at + i] + sent_[at + i];
    }
  });
  if (!rounds_center()) return;
  const auto rounded = std::span(rounded_center_).subspan(range.first, range.size());
  run_.parameters.read(range.first, rounded);
  for (std::size_t i = 0; i < sent_.size(); ++i) rounded[i] -= sent_[i];
}

void ChangeExchange::save_progress(State& own, std::optional<std::size_t> unsent) const {
  if (rounds_center()) own.set_array("rounded_center", rounded_center_);
  for (std::size_t i = 0; i < fragments_.size(); ++i) {
    own.set_integer(name_in(i, "sent_at"),
                    flight_ && i == unsent ? flight_->sent_before : fragments_[i].sent_at);
    own.set_integer(name_in(i, "exchanges"), fragments_[i].exchanges);
    if (i != unsent)
      own.add(prefix_of_codec(i), fragments_[i].reducer->save_local().for_rank(run_.world.rank()));
  }
}

void ChangeExchange::save_portable(State& own) {
  save_progress(own, flight_ ? std::optional(flight_->fragment) : std::nullopt);
}

void ChangeExchange::save(State& own) {
  await();
  save_progress(own, {});
  if (!flight_) return;
  const std::span<const float> change = fragments_[flight_->fragment].reducer->buffer();
  own.set_integer(name_in(flight_->fragment, "due"), flight_->due);
  own.set_integer(name_in(flight_->fragment, "contributors"), flight_->contributors.value_or(0));
  own.set_array(name_in(flight_->fragment, "sum_of_changes"), std::vector(change.begin(), change.end()));
  own.set_array(name_in(flight_->fragment, "as_sent"), sent_);
}

void ChangeExchange::restore_codec(std::size_t fragment, const State& state) {
  const Fragment& part = fragments_[fragment];
  const auto ranks = static_cast<std::uint64_t>(run_.world.size());
  State codec = state.part(prefix_of_codec(fragment));
  if (run_.is_elastic) {
    // The sum of all changes is divided by the number of ranks, so this keeps the weight of a residual.
    const float weight =
        static_cast<float>(ranks) / static_cast<float>(codec.find_integer("ranks").value_or(ranks));
    codec = reducer::adopt_residuals(codec, part.exchanges, run_.world, Op::sum, weight);
  }
  codec.set_integer("step", part.exchanges);
  codec.set_integer("ranks", ranks);
  part.reducer->restore_local(codec);
}

void ChangeExchange::restore_arrays(const State& state) {
  if (rounds_center()) {
    std::ranges::copy(center_.values(), rounded_center_.begin());
    if (state.contains("rounded_center")) load_array(state, "rounded_center", rounded_center_);
  }
  for (std::size_t i = 0; i < fragments_.size(); ++i) {
    const Fragment& part = fragments_[i];
    const std::optional<std::uint64_t> due = state.find_integer(name_in(i, "due"));
    if (!due) continue;
    sent_.resize(part.range.size());
    load_array(state, name_in(i, "sum_of_changes"), part.reducer->buffer());
    load_array(state, name_in(i, "as_sent"), sent_);
    flight_ = Flight{.fragment = i,
                     .due = *due,
                     .contributors = state.find_integer(name_in(i, "contributors")).value_or(0),
                     .has_arrived = true};
  }
}

void ChangeExchange::restore(const State& state) {
  for (std::size_t i = 0; i < fragments_.size(); ++i) {
    Fragment& part = fragments_[i];
    part.sent_at = state.find_integer(name_in(i, "sent_at")).value_or(run_.step);
    part.exchanges = state.find_integer(name_in(i, "exchanges")).value_or(0);
    restore_codec(i, state);
  }
  collectives::agreed(run_.world, [&] { restore_arrays(state); });
}

}  // namespace tutti::synchronizer
