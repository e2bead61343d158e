#include "reducer/states.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <charconv>
#include <cstring>
#include <exception>
#include <utility>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/random.hpp"

namespace tutti::reducer {
namespace {

using Array = ReducerState::Array;

/// The parts of the name of a saved array.
struct Label {
  std::string_view codec;
  std::string_view place;
  Rank rank = 0;
  std::string_view array;
  std::string_view parameter;
};

Label parse(std::string_view name) {
  std::array<std::string_view, 4> parts;
  std::string_view rest = name;
  for (std::string_view& part : parts) {
    const std::size_t end = rest.find('|');
    base::require(end != std::string_view::npos,
                  "invalid array name '{}' in a Reducer's state: expected codec|place|rank|array|parameter",
                  name);
    part = rest.substr(0, end);
    rest.remove_prefix(end + 1);
  }
  Label label{.codec = parts[0], .place = parts[1], .array = parts[3], .parameter = rest};
  base::require(base::read_number(parts[2], label.rank) && label.rank >= 0 &&
                    (label.place == "local" || label.place == "owner" || label.place == "pending"),
                "invalid array name '{}' in a Reducer's state: expected codec|place|rank|array|parameter",
                name);
  return label;
}

std::string join(std::string_view codec, std::string_view place, Rank rank, std::string_view array,
                 std::string_view parameter) {
  return fmt::format("{}|{}|{}|{}|{}", codec, place, rank, array, parameter);
}

void add(std::span<float> sum, std::span<const float> values, float factor) {
  for (std::size_t i = 0; i < sum.size(); ++i) sum[i] += factor * values[i];
}

double number_of(std::span<const float> halves) {
  return std::bit_cast<double>(std::array{halves[0], halves[1]});
}

std::uint64_t hash_bytes(std::span<const std::byte> bytes, std::uint64_t hash) {
  hash = base::mix(hash + bytes.size());
  for (std::size_t at = 0; at < bytes.size(); at += sizeof hash) {
    std::uint64_t word = 0;
    std::memcpy(&word, bytes.data() + at, std::min(sizeof word, bytes.size() - at));
    hash = base::mix(hash ^ word);
  }
  return hash;
}

/// What a rank tells the others about the state that it was given.
struct Summary {
  std::uint64_t is_valid = 0;
  std::uint64_t has_arrays = 0;
  std::uint64_t header = 0;    ///< hash of everything but the arrays
  std::uint64_t checksum = 0;  ///< as computed from the state
};

}  // namespace

ReducerState adopt_residuals(ReducerState local, const Communicator& communicator, Op op) {
  ReducerState state{.step = local.step, .ranks = communicator.size(), .arrays = {}};
  const auto ranks = static_cast<float>(communicator.size());
  for (Array& array : local.arrays) {
    const Label label = parse(array.name);
    if (label.array != codecs::residual_name) continue;
    // Slices have other owners now, so the residual of an owner goes back to this rank's gradients.
    const bool is_of_owner = label.place == "owner";
    if (op == Op::average) {
      const float factor = is_of_owner ? ranks : ranks / static_cast<float>(local.ranks);
      for (float& value : array.values) value *= factor;
    }
    state.arrays.push_back({join(label.codec, is_of_owner ? "pending" : label.place, communicator.rank(),
                                 label.array, label.parameter),
                            std::move(array.values)});
  }
  return state;
}

CodecStates::CodecStates(Communicator& communicator, std::span<const Reducer::Parameter> parameters, Op op)
    : communicator_(communicator), op_(op), pointers_(parameters.size()) {
  for (const Reducer::Parameter& parameter : parameters) {
    slots_.emplace_back();
    slots_.back().name = parameter.name;
    slots_.back().count = parameter.count;
    slots_.back().rows = parameter.rows;
  }
}

void CodecStates::assign(std::size_t parameter, const codecs::Codec* codec, std::string_view spec) {
  Slot& slot = slots_[parameter];
  if (slot.codec == codec && slot.spec == spec) return;
  move_to_pending(slot);
  slot.codec = codec;
  slot.spec = codec == nullptr ? "" : spec;
  slot.state =
      codec == nullptr ? nullptr : std::make_unique<compressed_allreduce::ParameterCodecState>(slot.count);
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

void CodecStates::use_device(collectives::DeviceBackend& device, void* stream) {
  on_device_.emplace(device, stream);
  copy_to_device();
}

void CodecStates::copy_to_host() {
  if (!on_device_) return;
  communicator_.wait_all();  // a step that fails after finish() has returned leaves wrong residuals
  on_device_->copy_to_host(pointers_);
}

void CodecStates::copy_to_device() {
  if (!on_device_) return;
  std::vector<DeviceStates::Content> contents(slots_.size());
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    const codecs::Codec* const codec = slots_[i].codec;
    if (codec == nullptr) continue;
    contents[i] = {.kept = codecs::device_arrays(*codec, slots_[i].count, slots_[i].rows),
                   .has_owner_residual = has_owner_residual(slots_[i])};
  }
  on_device_->copy_to_device(pointers_, contents);
}

void CodecStates::add_pending(Slot& slot, std::span<const float> values, float factor) {
  slot.pending.resize(slot.count);
  slot.pending_steps = residual_release_steps;
  add(slot.pending, values, factor);
}

float CodecStates::owner_factor() const {
  return op_ == Op::average ? static_cast<float>(communicator_.size()) : 1;
}

void CodecStates::move_to_pending(Slot& slot) {
  if (!slot.state) return;
  const auto residual = [](const codecs::CodecState& state) {
    const auto found = state.arrays().find(codecs::residual_name);
    return found == state.arrays().end() ? std::span<const float>() : std::span(found->second);
  };
  if (const auto local = residual(slot.state->local); !local.empty()) add_pending(slot, local, 1);
  if (const auto owner = residual(slot.state->owner); !owner.empty())
    add_pending(slot, owner, owner_factor());
}

void CodecStates::hand_over(std::span<const compressed_allreduce::ParameterSlice> owned_slices) {
  copy_to_host();
  // Parameters may have different codecs, so each is handed over separately.
  std::vector<compressed_allreduce::ParameterCodecState*> one(pointers_.size());
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (slots_[i].codec == nullptr) continue;
    std::ranges::fill(one, nullptr);
    one[i] = pointers_[i];
    compressed_allreduce::hand_over(communicator_, *slots_[i].codec, one, owned_slices);
  }
  copy_to_device();
}

std::vector<Array> CodecStates::own_arrays() const {
  std::vector<Array> arrays;
  for (const Slot& slot : slots_) {
    const auto name = [&](std::string_view place, std::string_view array) {
      return join(slot.spec, place, communicator_.rank(), array, slot.name);
    };
    // A state consists of fp32 arrays, so a number is stored as the two halves of its bits.
    const auto add_number = [&](std::string_view place, std::string_view number, double value) {
      const auto halves = std::bit_cast<std::array<float, 2>>(value);
      arrays.push_back({name(place, fmt::format("#{}", number)), {halves.begin(), halves.end()}});
    };
    if (!slot.pending.empty()) {
      arrays.push_back({name("pending", codecs::residual_name), slot.pending});
      add_number("pending", "settling", slot.pending_steps);
    }
    if (!slot.state) continue;
    for (const auto& [array, values] : slot.state->local.arrays())
      arrays.push_back({name("local", array), values});
    for (const auto& [number, value] : slot.state->local.numbers()) add_number("local", number, value);
  }
  return arrays;
}

ReducerState CodecStates::save(std::uint64_t step) {
  copy_to_host();
  std::vector<Array> all;
  for (Rank rank = 0; rank < communicator_.size(); ++rank) {
    std::vector<Array> arrays = communicator_.rank() == rank ? own_arrays() : std::vector<Array>();
    broadcast_arrays(communicator_, arrays, rank);
    if (communicator_.rank() == 0)
      all.insert(all.end(), std::make_move_iterator(arrays.begin()), std::make_move_iterator(arrays.end()));
  }
  for (const Slot& slot : slots_) {
    if (!has_owner_residual(slot)) continue;
    // Owners have different slices and zeros elsewhere, so their sum is the whole residual.
    const auto residual = slot.state->owner.array(codecs::residual_name);
    std::vector<float> whole(residual.begin(), residual.end());
    communicator_.reduce(whole, Op::sum, 0, {.name = "owner residuals"});
    if (communicator_.rank() == 0)
      all.push_back({join(slot.spec, "owner", 0, codecs::residual_name, slot.name), std::move(whole)});
  }
  ReducerState state{.step = step, .ranks = communicator_.size(), .arrays = std::move(all)};
  state.checksum = checksum_of(state);
  communicator_.broadcast(state.checksum, 0, {.name = "state: checksum"});
  return state;
}

bool CodecStates::has_owner_residual(const Slot& slot) {
  return slot.codec != nullptr && slot.codec->has_feedback() &&
         slot.codec->aggregation() == codecs::Aggregation::by_owner;
}

bool CodecStates::has_arrays() const {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    if (has_residual(i)) return true;
  }
  return false;
}

ReducerState CodecStates::save_local(std::uint64_t step) {
  if (has_arrays()) copy_to_host();
  ReducerState state{.step = step, .ranks = communicator_.size(), .arrays = own_arrays()};
  for (const Slot& slot : slots_) {
    if (!has_owner_residual(slot)) continue;
    const auto residual = slot.state->owner.array(codecs::residual_name);
    state.arrays.push_back({join(slot.spec, "owner", communicator_.rank(), codecs::residual_name, slot.name),
                            {residual.begin(), residual.end()}});
  }
  return state;
}

std::uint64_t CodecStates::checksum_of(const ReducerState& state) const {
  std::uint64_t hash = base::mix(base::mix(state.step) + static_cast<std::uint64_t>(state.ranks));
  for (const Slot& slot : slots_)
    hash = hash_bytes(std::as_bytes(std::span(slot.name)), base::mix(hash + slot.count) + slot.rows);
  for (const Array& array : state.arrays) {
    hash = hash_bytes(std::as_bytes(std::span(array.name)), hash);
    hash = hash_bytes(std::as_bytes(std::span(array.values)), hash);
  }
  return hash | 1U;
}

std::optional<ReducerState> CodecStates::agree_on(const ReducerState& state) {
  // A rank that refuses its state still takes part in the comparison, so that the others do not wait for it.
  std::exception_ptr error;
  try {
    require_same_parameters(state);
  } catch (const InvalidArgument&) {
    error = std::current_exception();
  }
  const Summary own{.is_valid = error ? 0U : 1U,
                    .has_arrays = state.arrays.empty() ? 0U : 1U,
                    .header = base::mix(base::mix(base::mix(state.step) ^ state.checksum) +
                                        static_cast<std::uint64_t>(state.ranks)),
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
      state.checksum == 0 || state.checksum == first.checksum,
      "the saved state does not match its checksum: it is incomplete, was changed, or belongs to other "
      "parameters; rank 0 must pass all that save() has returned on rank 0");
  if (!some_lack_arrays) return std::nullopt;
  std::vector<Array> arrays = communicator_.rank() == 0 ? state.arrays : std::vector<Array>();
  broadcast_arrays(communicator_, arrays, 0);
  if (own.has_arrays != 0) return std::nullopt;
  return ReducerState{.step = state.step, .ranks = state.ranks, .arrays = std::move(arrays)};
}

std::size_t CodecStates::find(std::string_view parameter) const {
  const auto found = std::ranges::find(slots_, parameter, &Slot::name);
  base::require(found != slots_.end(),
                "the saved state has a parameter '{}', which this Reducer does not have", parameter);
  return static_cast<std::size_t>(found - slots_.begin());
}

void CodecStates::require_same_parameters(const ReducerState& state) const {
  base::require(state.ranks > 0, "invalid saved state of {} ranks: expected at least 1", state.ranks);
  for (const Array& array : state.arrays) {
    const Label label = parse(array.name);
    const Slot& slot = slots_[find(label.parameter)];
    base::require(label.array != codecs::residual_name || array.values.size() == slot.count,
                  "the saved state has {} elements for parameter '{}', but this Reducer has {}",
                  array.values.size(), slot.name, slot.count);
    base::require(!label.array.starts_with('#') || array.values.size() == 2,
                  "invalid saved number '{}' with {} elements: expected 2", array.name, array.values.size());
    base::require(label.place != "owner" || label.array == codecs::residual_name,
                  "invalid saved array '{}': owners keep only residuals", array.name);
  }
}

void CodecStates::restore(const ReducerState& state,
                          std::span<const compressed_allreduce::ParameterSlice> owned_slices, bool is_local) {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    slots_[i].pending.clear();
    if (!slots_[i].state) continue;
    slots_[i].state = std::make_unique<compressed_allreduce::ParameterCodecState>(slots_[i].count);
    pointers_[i] = slots_[i].state.get();
  }
  const Rank ranks = communicator_.size();
  // The average now divides by another number of ranks than when the residual was saved.
  const float rescale = op_ == Op::average ? static_cast<float>(ranks) / static_cast<float>(state.ranks) : 1;
  for (const Array& array : state.arrays) {
    const Label label = parse(array.name);
    const std::size_t parameter = find(label.parameter);
    Slot& slot = slots_[parameter];
    const bool residual = label.array == codecs::residual_name;
    // Residuals of another codec cannot be restored as state; they are added to the next gradients.
    const bool has_same_codec = slot.codec != nullptr && slot.spec == label.codec;
    if (!has_same_codec || label.place == "pending") {
      const bool was_saved_here = state.ranks == ranks && label.rank == communicator_.rank();
      const bool is_inherited = label.rank % ranks == communicator_.rank();
      if (label.array == "#settling" && was_saved_here) slot.pending_steps = number_of(array.values);
      if (residual && is_inherited)
        add_pending(slot, array.values, label.place == "owner" ? owner_factor() : rescale);
    } else if (label.place == "local") {
      // Arrays that all ranks have in common are taken from rank 0, whose copy a local state lacks.
      const bool is_common = is_local && slot.codec->same_on_all_ranks(label.array);
      restore_array(slot, label.array, is_common ? 0 : label.rank, array.values, state.ranks);
    } else {
      restore_owner_residual(parameter, array.values, owned_slices, is_local);
    }
  }
  copy_to_device();
}

void CodecStates::restore_owner_residual(std::size_t parameter, std::vector<float> values,
                                         std::span<const compressed_allreduce::ParameterSlice> owned_slices,
                                         bool is_local) {
  Slot& slot = slots_[parameter];
  const auto kept = slot.state->owner.array(codecs::residual_name);
  for (const compressed_allreduce::ParameterSlice& run : owned_slices) {
    if (run.parameter != parameter) continue;
    const auto of_run = std::span(values).subspan(run.offset, run.count);
    std::ranges::copy(of_run, kept.begin() + static_cast<std::ptrdiff_t>(run.offset));
    std::ranges::fill(of_run, 0.0F);
  }
  // No other rank has the rest of a local state. It remains if this rank owned other slices before.
  if (is_local && std::ranges::any_of(values, [](float value) { return value != 0; }))
    add_pending(slot, values, owner_factor());
}

void CodecStates::restore_array(Slot& slot, std::string_view array, Rank from, std::span<const float> values,
                                Rank saved) {
  const Rank ranks = communicator_.size();
  const Rank rank = communicator_.rank();
  codecs::CodecState& local = slot.state->local;
  if (array.starts_with('#')) {
    if (from == rank % saved) local.number(array.substr(1)) = number_of(values);
    return;
  }
  // Every rank copies a replicated array from rank 0. Any other array goes to exactly one rank, so that no
  // residual is lost or counted twice.
  const bool is_replicated = slot.codec->same_on_all_ranks(array);
  const bool is_inherited = is_replicated ? from == 0 : from % ranks == rank;
  if (!is_inherited) return;
  const auto kept = local.array(array, values.size());
  if (is_replicated || saved == ranks) {
    std::ranges::copy(values, kept.begin());
  } else {
    add(kept, values, op_ == Op::average ? static_cast<float>(ranks) / static_cast<float>(saved) : 1);
  }
}

}  // namespace tutti::reducer
