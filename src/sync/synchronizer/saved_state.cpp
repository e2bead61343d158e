#include "synchronizer/saved_state.hpp"

#include <fmt/format.h>

#include <utility>

namespace tutti::synchronizer {

void erase_codecs(State& state) {
  state.erase(codec_prefix);
  state.erase(fmt::format("{}{}", method_prefix, method_codecs_prefix));
}

void save_arrays(State& state, std::span<const methods::StateArray> arrays) {
  for (const methods::StateArray& array : arrays)
    state.set_array(array.name, workspace::host().download(array.values));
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

State lend_global_model(const methods::GlobalModel& global_model) {
  State state;
  const auto lend = [&](std::string_view name, const auto& array) {
    if (!array.empty()) state.set(std::string(name), lent(array));
  };
  lend(methods::global_model_name, global_model.memory().values);
  lend(methods::velocity_name, global_model.memory().velocity);
  lend(methods::automatic_velocity_name, global_model.memory().automatic_velocity);
  return state;
}

methods::GlobalModel::Memory take_global_model(const State& state, std::size_t count, Workspace& where,
                                               Workspace* gpu) {
  methods::GlobalModel::Memory memory{.values = Array<float>(where)};
  const auto load = [&]<class T>(std::string_view name, Array<T>& array) {
    if (!state.contains(name)) return;
    array_of_size<T>(state, name, count);
    array = take<T>(state, name, where, gpu);
  };
  load(methods::global_model_name, memory.values);
  load(methods::velocity_name, memory.velocity);
  load(methods::automatic_velocity_name, memory.automatic_velocity);
  return memory;
}

State global_model_in(const State& method) {
  State found;
  for (const auto& [name, value] : method.entries()) {
    if (name.ends_with(methods::global_model_name)) found.set(name, value);
  }
  return found;
}

}  // namespace tutti::synchronizer
