#include "synchronizer/saved_state.hpp"

#include <fmt/format.h>

#include <utility>

namespace tutti::synchronizer {
namespace {

constexpr const char* automatic_velocity_name = "automatic velocity of the center";

}  // namespace

void erase_codecs(State& state) {
  state.erase(codec_prefix);
  state.erase(fmt::format("{}{}", method_prefix, method_codecs_prefix));
}

void save_arrays(State& state, std::span<const methods::StateArray> arrays, Workspace& where) {
  for (const methods::StateArray& array : arrays) state.set_array(array.name, where.download(array.values));
}

void load_arrays(const Run& run, const State& state, std::span<const methods::StateArray> arrays) {
  if (arrays.empty()) return;
  run.check([&] {
    for (const methods::StateArray& array : arrays) {
      if (state.contains(array.name)) load_array(state, array.name, array.values);
    }
  });
}

void save_absences(State& method, std::span<const base::Range> absences, std::uint64_t after_step) {
  std::vector<std::uint64_t> bounds;
  for (const base::Range& absence : absences) {
    if (absence.last > after_step) bounds.insert(bounds.end(), {absence.first, absence.last});
  }
  if (!bounds.empty()) method.set_array(absences_name, std::move(bounds));
}

std::vector<base::Range> absences_in(const State& method) {
  std::vector<base::Range> absences;
  if (!method.contains(absences_name)) return absences;
  const std::span<const std::uint64_t> bounds = method.array<std::uint64_t>(absences_name);
  for (std::size_t i = 0; i + 1 < bounds.size(); i += 2) absences.push_back({bounds[i], bounds[i + 1]});
  return absences;
}

void save_global_model(State& state, methods::GlobalModel& global_model) {
  save_arrays(state, global_model.state(), global_model.workspace());
  if (const std::span<const bfloat16> velocity = global_model.automatic_velocity(); !velocity.empty())
    state.set_array(automatic_velocity_name, global_model.workspace().download(velocity));
}

void load_global_model(const State& state, methods::GlobalModel& global_model) {
  for (const methods::StateArray& array : global_model.state()) {
    if (state.contains(array.name)) load_array(state, array.name, array.values, global_model.workspace());
  }
  if (global_model.is_automatic() && state.contains(automatic_velocity_name))
    load_array(state, automatic_velocity_name, global_model.automatic_velocity(), global_model.workspace());
}

State global_model_in(const State& method) {
  State found;
  for (const auto& [name, value] : method.entries()) {
    if (name.ends_with(methods::global_model_name)) found.set(name, value);
  }
  return found;
}

}  // namespace tutti::synchronizer
