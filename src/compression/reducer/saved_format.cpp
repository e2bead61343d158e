#include "reducer/saved_format.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <memory>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/state.hpp"
#include "base/stored_format.hpp"
#include "codecs/codec.hpp"
#include "codecs/resolved_codec.hpp"
#include "reducer/states.hpp"

namespace tutti::reducer {
namespace {

/// Version 1 has the codecs as the user has spelled them.
constexpr base::StoredFormat reducer_state{.kind = "reducer state", .version = 2};

constexpr std::array<std::string_view, 3> header_names{"step", "ranks", "checksum"};
constexpr std::string_view spec_prefix = "spec/";

bool is_codec_entry(std::string_view name) {
  return !name.starts_with(base::format_prefix) && std::ranges::count(header_names, name) == 0;
}

/// Returns null if this process does not know the codec.
std::unique_ptr<Codec> codec_if_known(std::string_view spec) {
  try {
    return codecs::make_codec(spec);
  } catch (const InvalidArgument&) {
    return nullptr;
  }
}

}  // namespace

std::vector<SavedEntry> entries_of(const State& saved, Rank rank) {
  std::vector<SavedEntry> entries;
  for (const auto& [name, value] : saved.entries()) {
    if (name.starts_with(spec_prefix) || !is_codec_entry(name)) continue;
    const auto [owner, rest] = base::split_owner(name);
    SavedEntry entry{.name = name,
                     .rank = owner.value_or(rank),
                     .parameter = rest,
                     .is_number = base::is_number(value, DType::f64)};
    for (std::string_view* const part : {&entry.place, &entry.key}) {
      const std::size_t end = entry.parameter.find('/');
      if (end == std::string_view::npos) break;
      *part = entry.parameter.substr(0, end);
      entry.parameter.remove_prefix(end + 1);
    }
    base::require(
        !entry.key.empty() && (entry.place == "local" || entry.place == "owner" || entry.place == "pending"),
        "{} has an entry '{}', which is not one of a Reducer; expected rank/RANK/PLACE/KEY/PARAMETER",
        saved.origin(), name);
    entries.push_back(entry);
  }
  std::ranges::stable_sort(entries, {}, [](const SavedEntry& entry) {
    return std::tuple(entry.place == "owner", entry.rank, entry.place == "local");
  });
  return entries;
}

std::string entry_name(Rank rank, std::string_view place, std::string_view key, std::string_view parameter) {
  return fmt::format("{}{}/{}/{}", State::prefix_of(rank), place, key, parameter);
}

std::string spec_name(std::string_view parameter) {
  return fmt::format("{}{}", spec_prefix, parameter);
}

const std::string& ResolvedCodecs::of(const std::string& spec) {
  auto found = resolved_.find(spec);
  if (found == resolved_.end()) found = resolved_.emplace(spec, codecs::resolved_codec(spec)).first;
  return found->second;
}

State empty_state(std::uint64_t step, Rank ranks) {
  State state;
  base::stamp(state, reducer_state);
  state.set_integer("step", step);
  state.set_integer("ranks", static_cast<std::uint64_t>(ranks));
  return state;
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
  return std::ranges::any_of(saved.entries(), [](const auto& entry) { return is_codec_entry(entry.first); });
}

std::uint64_t checksum_of(State saved, std::string_view parameters) {
  saved.erase(base::format_prefix);
  saved.set("checksum", std::string(parameters));
  return base::hash_of(saved);
}

State upgraded(State saved, std::string_view parameters) {
  if (base::version_of(saved, reducer_state) == reducer_state.version) return saved;
  // A wrong checksum is kept, so that the ranks report it together. So is that of a mere header, which
  // belongs to the whole state on rank 0.
  const bool is_intact =
      saved.contains("checksum") && saved.integer("checksum") == checksum_of(saved, parameters);
  const State specs = saved.part(spec_prefix);
  ResolvedCodecs resolved;
  for (const auto& [parameter, value] : specs.entries())
    saved.set(spec_name(parameter), resolved.of(specs.text(parameter)));
  base::stamp(saved, reducer_state);
  if (is_intact) saved.set_integer("checksum", checksum_of(saved, parameters));
  return saved;
}

State adopt_residuals(const State& saved, std::uint64_t step, const Communicator& communicator, Op op) {
  const State local = upgraded(saved);
  State state = empty_state(step, communicator.size());
  state.add(spec_prefix, local.part(spec_prefix));
  const auto ranks = static_cast<float>(communicator.size());
  for (const SavedEntry& entry : entries_of(local, 0)) {
    if (entry.key != residual_name) continue;
    // Slices have other owners now, so the residual of an owner goes back to this rank's gradients.
    const bool is_of_owner = entry.place == "owner";
    float factor = 1;
    if (op == Op::average) factor = is_of_owner ? ranks : ranks / static_cast<float>(local.integer("ranks"));
    std::vector<float> values = copy_of(local.array<float>(entry.name));
    for (float& value : values) value *= factor;
    std::string name =
        entry_name(communicator.rank(), is_of_owner ? "pending" : entry.place, entry.key, entry.parameter);
    if (state.contains(name)) add_scaled(values, state.array<float>(name), 1);
    state.set_array(std::move(name), std::move(values));
  }
  return state;
}

State released_within(State local, std::uint64_t steps) {
  std::vector<std::string> counters;
  for (const SavedEntry& entry : entries_of(local, 0)) {
    if (entry.place == "pending" && entry.is_number) counters.emplace_back(entry.name);
  }
  for (const std::string& name : counters)
    local.set_real(name, std::min(local.real(name), static_cast<double>(steps)));
  return local;
}

State merge_local_states(std::span<const State> locals) {
  // Every rank that restores the result holds all of it, so it has at most this many sets of arrays.
  constexpr Rank max_sets = 4;
  State merged;
  std::map<std::string, std::vector<float>> arrays;
  std::map<std::string, std::unique_ptr<Codec>> codec_of_spec;
  const auto is_common = [&](const SavedEntry& entry) {
    if (entry.place != "local") return false;
    const auto [found, is_new] = codec_of_spec.try_emplace(merged.text(spec_name(entry.parameter)));
    if (is_new) found->second = codec_if_known(found->first);
    return found->second && found->second->same_on_all_ranks(entry.key);
  };
  for (Rank rank = 0; const State& saved : locals) {
    const State local = upgraded(saved);
    if (rank == 0) merged = empty_state(local.integer("step"), static_cast<Rank>(locals.size()));
    merged.add(spec_prefix, local.part(spec_prefix));
    for (const SavedEntry& entry : entries_of(local, rank++)) {
      if (entry.is_number) continue;
      const std::span<const float> values = local.array<float>(entry.name);
      const bool is_copy = is_common(entry);
      // Owners have different slices and zeros elsewhere, so their sum is the whole residual.
      const Rank set = is_copy || entry.place == "owner" ? 0 : entry.rank % max_sets;
      const auto [sum, is_first] = arrays.try_emplace(
          entry_name(set, entry.place, entry.key, entry.parameter), values.begin(), values.end());
      base::require(sum->second.size() == values.size(), "{} has {} values for '{}', but another rank has {}",
                    local.origin(), values.size(), entry.name, sum->second.size());
      if (!is_first && !is_copy) add_scaled(sum->second, values);
    }
  }
  for (auto& [name, values] : arrays) merged.set_array(name, std::move(values));
  return merged;
}

}  // namespace tutti::reducer
