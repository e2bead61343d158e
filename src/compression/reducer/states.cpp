#include "reducer/states.hpp"

#include <algorithm>
#include <array>
#include <exception>
#include <limits>
#include <set>
#include <tuple>
#include <utility>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "base/state.hpp"
#include "collectives/communicator/broadcast_state.hpp"

namespace tutti::reducer {
namespace {

constexpr std::array<std::string_view, 3> header_names{"step", "ranks", "checksum"};
constexpr std::string_view spec_prefix = "spec/";
constexpr std::string_view pending_steps_key = "steps";

/// A saved array or number, and the parts of its name.
struct Label {
  std::string_view name;
  Rank rank = 0;
  std::string_view place = {};
  std::string_view key = {};
  std::string_view parameter = {};
  bool is_number = false;
};

/// Lists the arrays and numbers of a state, in the order in which residuals are added up. Those without an
/// owner belong to `rank`.
std::vector<Label> labels_of(const State& state, Rank rank) {
  std::vector<Label> labels;
  for (const auto& [name, value] : state.entries()) {
    if (name.starts_with(spec_prefix) || std::ranges::count(header_names, name) > 0) continue;
    const auto [owner, rest] = base::split_owner(name);
    Label label{.name = name,
                .rank = owner.value_or(rank),
                .parameter = rest,
                .is_number = base::is_number(value, DType::f64)};
    for (std::string_view* const part : {&label.place, &label.key}) {
      const std::size_t end = label.parameter.find('/');
      if (end == std::string_view::npos) break;
      *part = label.parameter.substr(0, end);
      label.parameter.remove_prefix(end + 1);
    }
    base::require(
        !label.key.empty() && (label.place == "local" || label.place == "owner" || label.place == "pending"),
        "{} has an entry '{}', which is not one of a Reducer; expected rank/RANK/PLACE/KEY/PARAMETER",
        state.origin(), name);
    labels.push_back(label);
  }
  std::ranges::stable_sort(labels, {}, [](const Label& label) {
    return std::tuple(label.place == "owner", label.rank, label.place == "local");
  });
  return labels;
}

std::string entry_name(Rank rank, std::string_view place, std::string_view key, std::string_view parameter) {
  return fmt::format("{}{}/{}/{}", State::prefix_of(rank), place, key, parameter);
}

std::string spec_name(std::string_view parameter) {
  return fmt::format("{}{}", spec_prefix, parameter);
}

std::vector<float> copy_of(std::span<const float> values) {
  return {values.begin(), values.end()};
}

State header_for(std::uint64_t step, const Communicator& communicator) {
  State state;
  state.set_integer("step", step);
  state.set_integer("ranks", static_cast<std::uint64_t>(communicator.size()));
  return state;
}

bool is_zero(std::span<const float> values) {
  return std::ranges::all_of(values, [](float value) { return value == 0; });
}

/// Returns the granularity of a state array: 1 if it has a value per element, like a residual, or the block
/// size if it has one per block. Such arrays are sharded across the ranks of a top-level group. Returns 0 for
/// other arrays.
std::size_t elements_per_value(const Codec& codec, std::size_t count, std::string_view key,
                               std::size_t values) {
  if (codec.same_on_all_ranks(key) || codec.is_cache(key)) return 0;
  if (values == count) return 1;
  return codec.aggregation() == Aggregation::by_owner && values == base::ceil_div(count, codec.block())
             ? codec.block()
             : 0;
}

/// Whether a state entry stays rank-local. With Aggregation::by_owner, several ranks of a top-level group
/// encode slices of one parameter, and entries that are not sharded cannot be merged. `values` is the array
/// size, or empty for a scalar.
bool stays_with_rank(const Codec& codec, std::size_t count, std::string_view key,
                     std::optional<std::size_t> values) {
  if (codec.aggregation() != Aggregation::by_owner) return false;
  return !values || (!codec.same_on_all_ranks(key) && elements_per_value(codec, count, key, *values) == 0);
}

/// Copies the rank-local entries.
void copy_state_of_rank(const Codec& codec, const CodecState& from, CodecState& to) {
  for (const auto& [key, values] : from.arrays()) {
    if (stays_with_rank(codec, from.size(), key, values.size()))
      std::ranges::copy(values, to.array(key, values.size()).begin());
  }
  for (const auto& [key, value] : from.numbers()) {
    if (stays_with_rank(codec, from.size(), key, {})) to.number(key) = value;
  }
}

/// Moves the values for `runs` between two arrays of a parameter, which have one for every `block` elements.
/// Afterwards `from` has zeros there, and `to` has zeros everywhere else.
void move_runs(std::span<const compressed_allreduce::ParameterSlice> runs, std::span<float> from,
               std::span<float> to, std::size_t block = 1) {
  std::ranges::fill(to, 0.0F);
  for (const compressed_allreduce::ParameterSlice& run : runs) {
    const auto of_run = from.subspan(run.offset / block, base::ceil_div(run.count, block));
    std::ranges::copy(of_run, to.subspan(run.offset / block).begin());
    std::ranges::fill(of_run, 0.0F);
  }
}

/// Returns for each parameter a range that covers its runs. It begins at a multiple of 16 bytes, which
/// kernels access at once.
std::vector<base::Range> extents_of(std::span<const compressed_allreduce::ParameterSlice> runs,
                                    std::size_t parameters) {
  std::vector<base::Range> extents(parameters);
  for (const compressed_allreduce::ParameterSlice& run : runs) {
    base::Range& extent = extents[run.parameter];
    const std::size_t first = run.offset - run.offset % 4;
    extent = {extent.size() > 0 ? std::min(extent.first, first) : first,
              std::max(extent.last, run.offset + run.count)};
  }
  return extents;
}

Rank lowest_rank_of_top_group(const collectives::Topology& topology, Rank rank) {
  Rank lowest = 0;
  while (topology.top_group_of(lowest) != topology.top_group_of(rank)) ++lowest;
  return lowest;
}

/// Maps the saved `local` codec states to the top-level groups of the current job.
class Inheritance {
 public:
  /// `saved` is the rank count of the checkpoint, and `savers` are its ranks that hold a top-level group's
  /// state. `levels` is null if every rank now encodes its own gradients.
  Inheritance(std::set<Rank> savers, Rank saved, const Communicator& communicator,
              const collectives::Topology* levels)
      : levels_(levels),
        top_groups_(levels != nullptr ? levels->top_groups() : communicator.size()),
        top_group_(levels != nullptr ? levels->top_group_of(communicator.rank()) : communicator.rank()),
        predecessor_(levels != nullptr ? lowest_rank_of_top_group(*levels, communicator.rank())
                                       : communicator.rank()) {
    const auto leads_top_group = [&](Rank saver) {
      return levels == nullptr ||
             (saver < levels->ranks() && lowest_rank_of_top_group(*levels, saver) == saver);
    };
    if (saved == communicator.size() && std::ranges::all_of(savers, leads_top_group)) return;
    savers_ = std::move(savers);
    if (!savers_.empty()) predecessor_ = *std::next(savers_.begin(), top_group_ % std::ssize(savers_));
  }

  /// Whether this top-level group restores the arrays of rank `saver`. Each saved rank maps to exactly one
  /// top-level group, so no residual is lost or counted twice.
  bool takes_arrays_of(Rank saver) const {
    if (!savers_.empty())
      return std::distance(savers_.begin(), savers_.find(saver)) % top_groups_ == top_group_;
    return (levels_ != nullptr ? levels_->top_group_of(saver % levels_->ranks()) : saver % top_groups_) ==
           top_group_;
  }

  /// Numbers cannot be added, so each top-level group copies those of one rank.
  bool takes_numbers_of(Rank saver) const { return saver == predecessor_; }

 private:
  const collectives::Topology* levels_;
  Rank top_groups_;
  Rank top_group_;
  Rank predecessor_;
  std::set<Rank> savers_;  ///< empty if each saver is still the lowest rank of a top-level group
};

/// What a rank tells the others about the state that it was given.
struct Summary {
  std::uint64_t is_valid = 0;
  std::uint64_t has_arrays = 0;
  std::uint64_t header = 0;    ///< hash of header_of()
  std::uint64_t checksum = 0;  ///< as computed from the state
};

}  // namespace

std::span<const float> residual_of(const CodecState& state) {
  const auto found = state.arrays().find(residual_name);
  return found == state.arrays().end() ? std::span<const float>() : std::span(found->second);
}

void add_scaled(std::span<float> sum, std::span<const float> values, float factor) {
  for (std::size_t i = 0; i < values.size(); ++i) sum[i] += factor * values[i];
}

State header_of(const State& saved) {
  State header;
  for (const std::string_view name : header_names) {
    const auto found = saved.entries().find(name);
    if (found != saved.entries().end()) header.set(found->first, found->second);
  }
  return header;
}

bool has_codec_entries(const State& saved) {
  return saved.entries().size() > header_of(saved).entries().size();
}

State adopt_residuals(const State& local, std::uint64_t step, const Communicator& communicator, Op op) {
  State state = header_for(step, communicator);
  state.add(spec_prefix, local.part(spec_prefix));
  const auto ranks = static_cast<float>(communicator.size());
  for (const Label& label : labels_of(local, 0)) {
    if (label.key != residual_name) continue;
    // Slices have other owners now, so the residual of an owner goes back to this rank's gradients.
    const bool is_of_owner = label.place == "owner";
    float factor = 1;
    if (op == Op::average) factor = is_of_owner ? ranks : ranks / static_cast<float>(local.integer("ranks"));
    std::vector<float> values = copy_of(local.array<float>(label.name));
    for (float& value : values) value *= factor;
    std::string name =
        entry_name(communicator.rank(), is_of_owner ? "pending" : label.place, label.key, label.parameter);
    if (state.contains(name)) add_scaled(values, state.array<float>(name), 1);
    state.set_array(std::move(name), std::move(values));
  }
  return state;
}

CodecStates::CodecStates(Communicator& communicator, std::span<const Reducer::Parameter> parameters, Op op,
                         bool in_levels)
    : communicator_(communicator), op_(op), in_levels_(in_levels), pointers_(parameters.size()) {
  for (const Reducer::Parameter& parameter : parameters) {
    slots_.emplace_back();
    slots_.back().name = parameter.name;
    slots_.back().count = parameter.count;
    slots_.back().rows = parameter.rows;
  }
}

void CodecStates::assign(std::size_t parameter, const Codec& codec, std::string_view spec) {
  Slot& slot = slots_[parameter];
  slot.codec = &codec;
  slot.spec = spec;
  slot.state = std::make_unique<compressed_allreduce::ParameterCodecState>(slot.count);
  pointers_[parameter] = slot.state.get();
}

bool CodecStates::has_residual(std::size_t parameter) const {
  const Slot& slot = slots_[parameter];
  return !slot.pending.empty() || (slot.codec != nullptr && slot.codec->has_feedback());
}

std::vector<float> CodecStates::next_residual_part(std::size_t parameter) {
  Slot& slot = slots_[parameter];
  std::vector<float> now(slot.pending.size());
  if (now.empty()) return now;
  const auto part = static_cast<float>(1 / slot.pending_steps);
  for (std::size_t i = 0; i < now.size(); ++i) {
    now[i] = slot.pending[i] * part;
    slot.pending[i] -= now[i];
  }
  slot.pending_steps -= 1;
  if (slot.pending_steps < 1) slot.pending.clear();
  return now;
}

std::string CodecStates::find_overflow(std::uint64_t step) {
  const auto infinite = [](const Slot& slot) { return slot.state && slot.state->range.infinite_result; };
  if (std::ranges::none_of(slots_, infinite)) return {};
  // One allreduce finds each parameter's largest value, and whether any gradient was infinite to begin with.
  std::vector<float> largest(slots_.size() + 1);
  float& has_infinite_gradient = largest.back();
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (!slots_[i].state) continue;
    const auto report = std::exchange(slots_[i].state->range, {});
    largest[i] = report.largest;
    if (report.infinite_gradient) has_infinite_gradient = 1;
  }
  communicator_.allreduce(largest, Op::max, {.name = "overflow of codecs"});
  if (has_infinite_gradient != 0) return {};  // the model itself has diverged
  const auto worst = std::ranges::max_element(largest);
  if (*worst == 0) return {};
  const Slot& slot = slots_[static_cast<std::size_t>(worst - largest.begin())];
  return fmt::format(
      "step {}: the gradient of '{}' is too large for codec '{}': its largest finite value is {:g}, the "
      "limit is {:g}; use {}, or a smaller learning rate if gradients keep growing",
      step, slot.name, slot.spec, *worst, slot.codec->max_value(),
      codecs::has_small_range(*slot.codec) ? "codec 'bf16', which has the range of fp32" : "no codec");
}

void CodecStates::use_device(workspace::Workspace& gpu, const Ownership& own) {
  on_device_.emplace(gpu);
  copy_to_device(own);
}

void CodecStates::make_room(const Ownership& own) {
  copy_to_host();
  copy_to_device(own);
}

void CodecStates::copy_to_host() {
  if (!on_device_) return;
  communicator_.wait_all();  // a step that fails after finish() has returned leaves wrong residuals
  on_device_->copy_to_host(pointers_);
}

void CodecStates::copy_to_device(const Ownership& own) {
  if (!on_device_) return;
  std::vector<DeviceStates::Content> contents(slots_.size());
  const std::vector<base::Range> shares = extents_of(own.share, slots_.size());
  const std::vector<base::Range> slices = extents_of(own.slices, slots_.size());
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    const Slot& slot = slots_[i];
    const base::Range encoded = in_levels_ ? shares[i] : base::Range{0, slot.count};
    if (slot.codec == nullptr || encoded.size() == 0) continue;
    contents[i] = {.kept = codecs::device_arrays(*slot.codec, slot.count, slot.rows),
                   .residual = encoded,
                   .owner_residual = has_owner_residual(slot) ? slices[i] : base::Range()};
  }
  on_device_->copy_to_device(pointers_, contents);
}

void CodecStates::add_pending(Slot& slot, std::span<const float> values, float factor) {
  slot.pending.resize(slot.count);
  slot.pending_steps = residual_release_steps;
  add_scaled(slot.pending, values, factor);
}

float CodecStates::owner_factor() const {
  return op_ == Op::average ? static_cast<float>(communicator_.size()) : 1;
}

// Sharded arrays are zero outside each rank's share, so summing them within a top-level group reassembles
// them exactly. Unsharded entries are taken from the lowest rank that has them.
std::vector<CodecState> CodecStates::gather_in_top_group() {
  State own;
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (!slots_[i].state) continue;
    const CodecState& local = slots_[i].state->local;
    const Codec& codec = *slots_[i].codec;
    for (const auto& [key, values] : local.arrays()) {
      if (codec.is_cache(key) || is_zero(values)) continue;
      if (elements_per_value(codec, local.size(), key, values.size()) > 0)
        own.set_integer(fmt::format("sums/{}/{}", i, key), values.size());
      else if (!stays_with_rank(codec, local.size(), key, values.size()))
        own.set_array(fmt::format("arrays/{}/{}", i, key), values);
    }
    for (const auto& [key, value] : local.numbers()) {
      if (value != 0 && !stays_with_rank(codec, local.size(), key, {}))
        own.set_real(fmt::format("numbers/{}/{}", i, key), value);
    }
  }
  const collectives::Topology& topology = collectives::state_of(communicator_).topology();
  std::vector<std::string> encoded = communicator_.allgather_strings(own.encode(), "codec state");
  State of_top_group;
  State sums;  // of all top-level groups, since all ranks must make the same calls
  for (Rank rank = communicator_.size(); rank-- > 0;) {
    const State theirs = State::decode(std::move(encoded[static_cast<std::size_t>(rank)]),
                                       fmt::format("the codec state of rank {}", rank));
    sums.add("", theirs.part("sums/"));
    if (topology.top_group_of(rank) == topology.top_group_of(communicator_.rank()))
      of_top_group.add("", theirs);
  }
  std::vector<CodecState> wholes;
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    CodecState& whole = wholes.emplace_back(slots_[i].count);
    const State keys = sums.part(fmt::format("{}/", i));
    for (const auto& [key, value] : keys.entries()) {
      const std::size_t size = keys.integer(key);
      base::require(
          size <= whole.size(),
          "the codec state '{}' of '{}' has {} values on another rank, but the parameter has only {}", key,
          slots_[i].name, size, whole.size());
      const std::span<float> sum = whole.array(key, size);
      if (own.contains(fmt::format("sums/{}/{}", i, key)))
        std::ranges::copy(slots_[i].state->local.array(key, size), sum.begin());
      compressed_allreduce::add_within_top_group(communicator_, sum);
    }
    const State arrays = of_top_group.part(fmt::format("arrays/{}/", i));
    for (const auto& [key, value] : arrays.entries()) {
      const auto values = arrays.array<float>(key);
      std::ranges::copy(values, whole.array(key, values.size()).begin());
    }
    const State numbers = of_top_group.part(fmt::format("numbers/{}/", i));
    for (const auto& [key, value] : numbers.entries()) whole.number(key) = numbers.real(key);
  }
  return wholes;
}

void CodecStates::keep_only(std::span<const compressed_allreduce::ParameterSlice> share, bool releases) {
  std::vector<std::vector<compressed_allreduce::ParameterSlice>> runs(slots_.size());
  for (const compressed_allreduce::ParameterSlice& run : share) runs[run.parameter].push_back(run);
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    Slot& slot = slots_[i];
    if (!slot.state) continue;
    CodecState& local = slot.state->local;
    for (const auto& [key, values] : local.arrays()) {
      const std::size_t block = elements_per_value(*slot.codec, slot.count, key, values.size());
      if (block == 0) continue;
      std::vector<float> rest = values;
      move_runs(runs[i], rest, local.array(key, rest.size()), block);
      if (releases && key == residual_name && !is_zero(rest)) add_pending(slot, rest, 1);
    }
    if (runs[i].empty()) local = CodecState(slot.count);
  }
}

State CodecStates::own_state(std::uint64_t step, const std::vector<CodecState>* locals) const {
  State state = header_for(step, communicator_);
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    const Slot& slot = slots_[i];
    const auto name = [&](std::string_view place, std::string_view key) {
      return entry_name(communicator_.rank(), place, key, slot.name);
    };
    if (!slot.pending.empty()) {
      state.set_array(name("pending", residual_name), slot.pending);
      state.set_real(name("pending", pending_steps_key), slot.pending_steps);
    }
    if (!slot.state) continue;
    const CodecState& local = locals != nullptr ? (*locals)[i] : slot.state->local;
    for (const auto& [key, values] : local.arrays()) {
      if (!slot.codec->is_cache(key)) state.set_array(name("local", key), values);
    }
    for (const auto& [key, value] : local.numbers()) state.set_real(name("local", key), value);
    if (!local.arrays().empty() || !local.numbers().empty() || has_owner_residual(slot))
      state.set(spec_name(slot.name), slot.spec);
  }
  return state;
}

State CodecStates::save(std::uint64_t step) {
  copy_to_host();
  const bool gathers = communicator_.rank() == 0;
  std::vector<CodecState> wholes;
  if (in_levels_) wholes = gather_in_top_group();
  if (lowest_rank_of_top_group(collectives::state_of(communicator_).topology(), communicator_.rank()) !=
      communicator_.rank())
    std::ranges::fill(wholes, CodecState(0));
  for (std::size_t i = 0; i < wholes.size(); ++i) {
    if (slots_[i].state) copy_state_of_rank(*slots_[i].codec, slots_[i].state->local, wholes[i]);
  }
  const State own = own_state(step, in_levels_ ? &wholes : nullptr);
  State state = gathers ? own : header_for(step, communicator_);
  for (Rank rank = 1; rank < communicator_.size(); ++rank)
    state.add("", collectives::broadcast_state(communicator_, own, rank, gathers));
  for (const Slot& slot : slots_) {
    if (!has_owner_residual(slot)) continue;
    // Owners have different slices and zeros elsewhere, so their sum is the whole residual.
    std::vector<float> whole = copy_of(slot.state->owner.array(residual_name));
    communicator_.reduce(whole, Op::sum, 0, {.name = "owner residuals", .order = Order::levels});
    if (gathers) state.set_array(entry_name(0, "owner", residual_name, slot.name), std::move(whole));
  }
  std::uint64_t checksum = checksum_of(state);
  communicator_.broadcast(checksum, 0, {.name = "state: checksum"});
  state.set_integer("checksum", checksum);
  if (on_device_) DeviceStates::drop_copies(pointers_);
  return state;
}

bool CodecStates::has_owner_residual(const Slot& slot) {
  return slot.codec != nullptr && slot.codec->has_feedback() &&
         slot.codec->aggregation() == Aggregation::by_owner;
}

bool CodecStates::has_arrays() const {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (has_residual(i)) return true;
  }
  return false;
}

State CodecStates::save_local(std::uint64_t step) {
  if (has_arrays()) copy_to_host();
  State state = own_state(step);
  for (const Slot& slot : slots_) {
    if (!has_owner_residual(slot)) continue;
    state.set_array(entry_name(communicator_.rank(), "owner", residual_name, slot.name),
                    copy_of(slot.state->owner.array(residual_name)));
  }
  if (on_device_) DeviceStates::drop_copies(pointers_);
  return state;
}

std::uint64_t CodecStates::checksum_of(const State& state) const {
  std::string parameters;
  for (const Slot& slot : slots_) parameters += fmt::format("{} {} {}\n", slot.name, slot.count, slot.rows);
  State covered = state;
  covered.set("checksum", std::move(parameters));
  return base::hash_of(covered);
}

State CodecStates::agree_on(const State& state) {
  // A rank that refuses its state still takes part in the comparison, so that the others do not wait for it.
  std::exception_ptr error;
  std::optional<std::uint64_t> expected;
  try {
    require_same_parameters(state);
    expected = state.find_integer("checksum");
  } catch (const InvalidArgument&) {
    error = std::current_exception();
  }
  const Summary own{.is_valid = error ? 0U : 1U,
                    .has_arrays = has_codec_entries(state) ? 1U : 0U,
                    .header = base::hash_of(header_of(state)),
                    .checksum = checksum_of(state)};
  std::vector<Summary> all = communicator_.allgather_value(own, {.name = "state: summary"});
  if (error) std::rethrow_exception(error);

  const Summary& first = all.front();
  bool some_lack_arrays = false;
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    const Summary& other = all[rank];
    base::require(other.is_valid != 0, "the saved state of rank {} is invalid; its error tells why", rank);
    base::require(other.header == first.header && (other.checksum == first.checksum || other.has_arrays == 0),
                  "rank {} has another saved state than rank 0; load the same checkpoint on every rank",
                  rank);
    some_lack_arrays = some_lack_arrays || other.has_arrays != first.has_arrays;
  }
  base::require(
      !expected || expected == first.checksum,
      "the saved state does not match its checksum: it is incomplete, was changed, or belongs to other "
      "parameters; rank 0 must pass all that save() has returned on rank 0");
  if (!some_lack_arrays) return state;
  const State received = collectives::broadcast_state(communicator_, state, 0, own.has_arrays == 0);
  return own.has_arrays == 0 ? received : state;
}

std::size_t CodecStates::find(std::string_view parameter) const {
  const auto found = std::ranges::find(slots_, parameter, &Slot::name);
  base::require(found != slots_.end(),
                "the saved state has a parameter '{}', which this Reducer does not have", parameter);
  return static_cast<std::size_t>(found - slots_.begin());
}

void CodecStates::require_same_parameters(const State& state) const {
  static_cast<void>(state.integer("step"));
  const std::uint64_t ranks = state.integer("ranks");
  base::require(ranks > 0 && ranks <= std::numeric_limits<Rank>::max(),
                "{} is of {} ranks; expected at least 1, and fewer than 2^31", state.origin(), ranks);
  for (const Label& label : labels_of(state, 0)) {
    const Slot& slot = slots_[find(label.parameter)];
    if (label.place != "pending") static_cast<void>(state.text(spec_name(slot.name)));
    const bool is_residual = label.key == residual_name;
    base::require(label.place != "owner" || is_residual,
                  "{} has an invalid entry '{}': owners keep only residuals", state.origin(), label.name);
    if (label.is_number && !is_residual) continue;
    const std::size_t count = state.array<float>(label.name).size();
    base::require(!is_residual || count == slot.count,
                  "{} has {} elements for parameter '{}', but this Reducer has {}", state.origin(), count,
                  slot.name, slot.count);
  }
}

void CodecStates::restore(const State& state, const Ownership& own, bool is_local) {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    slots_[i].pending.clear();
    if (!slots_[i].state) continue;
    slots_[i].state = std::make_unique<compressed_allreduce::ParameterCodecState>(slots_[i].count);
    pointers_[i] = slots_[i].state.get();
  }
  const Rank ranks = communicator_.size();
  const Rank rank = communicator_.rank();
  const auto saved = static_cast<Rank>(state.integer("ranks"));
  // The average now divides by another number of ranks than when the residual was saved.
  const float rescale = op_ == Op::average ? static_cast<float>(ranks) / static_cast<float>(saved) : 1;
  const std::vector<Label> labels = labels_of(state, is_local ? rank : 0);
  const auto is_of_rank = [&](const Label& label) {
    const Slot& slot = slots_[find(label.parameter)];
    return slot.codec != nullptr &&
           stays_with_rank(
               *slot.codec, slot.count, label.key,
               label.is_number ? std::nullopt : std::optional(state.array<float>(label.name).size()));
  };
  std::set<Rank> savers;
  for (const Label& label : labels) {
    if (label.place == "local" && !is_of_rank(label)) savers.insert(label.rank);
  }
  const Inheritance inheritance(
      std::move(savers), saved, communicator_,
      in_levels_ && !is_local ? &collectives::state_of(communicator_).topology() : nullptr);
  for (const Label& label : labels) {
    const std::size_t parameter = find(label.parameter);
    Slot& slot = slots_[parameter];
    if (label.place == "pending" && label.is_number) {
      if (saved == ranks && label.rank == rank) slot.pending_steps = state.real(label.name);
    } else if (label.place == "pending" || slot.codec == nullptr ||
               slot.spec != state.text(spec_name(slot.name))) {
      // Residuals of another codec cannot be restored as state; they are added to the next gradients.
      if (label.key == residual_name && label.rank % ranks == rank)
        add_pending(slot, state.array<float>(label.name), label.place == "owner" ? owner_factor() : rescale);
    } else if (label.is_number) {
      // If the rank count has changed, the matching saved rank may lack this scalar. Fall back to the lowest
      // one that has it.
      const bool stands_in = saved != ranks && !slot.state->local.numbers().contains(label.key);
      if (is_of_rank(label) ? label.rank == rank % saved || stands_in
                            : inheritance.takes_numbers_of(label.rank))
        slot.state->local.number(label.key) = state.real(label.name);
    } else if (label.place == "local") {
      // Arrays that all ranks have in common are taken from rank 0, whose copy a local state lacks.
      const bool is_common = slot.codec->same_on_all_ranks(label.key);
      const auto values = state.array<float>(label.name);
      const bool is_heir =
          is_of_rank(label) ? label.rank % ranks == rank : inheritance.takes_arrays_of(label.rank);
      if (is_common ? is_local || label.rank == 0 : is_heir)
        restore_array(slot, label.key, values, is_common ? 1 : rescale);
    } else {
      restore_owner_residual(parameter, copy_of(state.array<float>(label.name)), own.slices, is_local);
    }
  }
  if (in_levels_) keep_only(own.share, is_local);
  copy_to_device(own);
}

void CodecStates::restore_owner_residual(std::size_t parameter, std::vector<float> values,
                                         std::span<const compressed_allreduce::ParameterSlice> owned_slices,
                                         bool is_local) {
  Slot& slot = slots_[parameter];
  std::vector<compressed_allreduce::ParameterSlice> runs;
  for (const compressed_allreduce::ParameterSlice& run : owned_slices) {
    if (run.parameter == parameter) runs.push_back(run);
  }
  move_runs(runs, values, slot.state->owner.array(residual_name));
  // No other rank has the rest of a local state. It remains if this rank owned other slices before.
  if (is_local && !is_zero(values)) add_pending(slot, values, owner_factor());
}

void CodecStates::restore_array(Slot& slot, std::string_view array, std::span<const float> values,
                                float factor) {
  CodecState& local = slot.state->local;
  // A copy keeps every bit, also the sign of a zero.
  const bool copies = factor == 1 && !local.arrays().contains(array);
  const auto kept = local.array(array, values.size());
  if (copies)
    std::ranges::copy(values, kept.begin());
  else
    add_scaled(kept, values, factor);
}

}  // namespace tutti::reducer
