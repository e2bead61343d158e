#pragma once

#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "base/error.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/lent_arrays.hpp"
#include "synchronizer/run.hpp"

namespace tutti::synchronizer {

/// The parts of a saved state; see Synchronizer::save().
inline constexpr std::string_view method_prefix = "method/";
inline constexpr std::string_view codec_prefix = "codec/";
inline constexpr std::string_view gathered_codec_prefix = "gathered_codec/";

/// The name of ElasticRun::id in a saved state.
inline constexpr const char* run_id_name = "run_id";
/// The name under which the state of a method has Run::version, in an elastic run.
inline constexpr const char* version_name = "model_version";
/// The name of the last step in which a rank has used only its own gradient. Of the integers in the state of
/// a lockstep method, only this one differs between ranks.
inline constexpr const char* last_own_step_name = "last_own_step";
/// The name of a rank's own Attendance::absences, an array with the first and the last of each.
inline constexpr const char* absences_name = "absences";
/// The name of the plan that the method `auto` follows.
inline constexpr const char* plan_name = "plan";
/// Key prefix for the codec state of a method, such as the residuals of local SGD.
inline constexpr std::string_view method_codecs_prefix = "codecs/";
/// Key prefix for the progress of each model fragment.
inline constexpr std::string_view fragments_prefix = "fragment/";

/// Removes the codec states from a result of Driver::save_portable(), or from a rank's own entries.
void erase_codecs(State& state);
/// Adds copies of arrays to a state.
void save_arrays(State& state, std::span<const methods::StateArray> arrays);

/// Returns an array of a state. Throws InvalidArgument if it is missing or has another size.
template <class T>
std::span<const T> array_of_size(const State& state, std::string_view name, std::size_t count) {
  const std::span<const T> values = state.array<T>(name);
  base::require(values.size() == count, "the saved state of the method has {} values for '{}'; expected {}",
                values.size(), name, count);
  return values;
}

/// Throws like array_of_size().
template <class T>
void load_array(const State& state, std::string_view name, std::span<T> to,
                Workspace& where = workspace::host()) {
  where.copy_and_wait(to.data(), array_of_size<T>(state, name, to.size()));
}

/// Loads those of `arrays` that the state has; that of another method may lack them. Collective: all ranks
/// throw if an array has another size on any.
void load_arrays(const Run& run, const State& state, std::span<const methods::StateArray> arrays);

/// Adds the absences that reach beyond a step to the state of a method.
void save_absences(State& method, std::span<const base::Range> absences, std::uint64_t after_step = 0);
std::vector<base::Range> absences_in(const State& method);

/// Returns entries that share the arrays of a global model and its outer momentum; see lent_arrays.hpp.
State lend_global_model(const methods::GlobalModel& global_model);
/// Takes those of the arrays that the state has. Throws InvalidArgument unless they have `count` elements.
methods::GlobalModel::Memory take_global_model(const State& state, std::size_t count, Workspace& where,
                                               Workspace* gpu);
/// Returns the entries of a method's state that are from lend_global_model().
State global_model_in(const State& method);

}  // namespace tutti::synchronizer
