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

/// Key prefixes for the parts of a saved state; see Synchronizer::save().
inline constexpr std::string_view method_prefix = "method/";
inline constexpr std::string_view codec_prefix = "codec/";
inline constexpr std::string_view gathered_codec_prefix = "gathered_codec/";

/// The key of ElasticRun::id in a saved state.
inline constexpr const char* run_id_name = "run_id";
/// The key of Run::version in the state of a method. Only elastic runs save it.
inline constexpr const char* version_name = "model_version";
/// The key of the last step of local SGD in which the rank's replica had data. Unlike the counters in the
/// state of a method, this integer may differ between ranks.
inline constexpr const char* last_own_step_name = "last_own_step";
/// The key of the rank's own Attendance::absences. The array has the two bounds of each range.
inline constexpr const char* absences_name = "absences";
/// The key of the plan that the method `auto` follows.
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

/// Copies an array of a state to `to`, which is in the workspace `where`. Throws like array_of_size().
template <class T>
void load_array(const State& state, std::string_view name, std::span<T> to,
                Workspace& where = workspace::host()) {
  where.copy_and_wait(to.data(), array_of_size<T>(state, name, to.size()));
}

/// Loads `arrays` from a state. Missing arrays are skipped, since another method may have saved the state. If
/// an array has the wrong size on any rank, all ranks throw. Collective.
void load_arrays(const Run& run, const State& state, std::span<const methods::StateArray> arrays);

/// Adds the absences that end after `after_step` to the state of a method.
void save_absences(State& method, std::span<const base::Range> absences, std::uint64_t after_step = 0);
std::vector<base::Range> absences_in(const State& method);

/// Returns entries that share the arrays of a global model and its outer momentum; see lent_arrays.hpp.
State lend_global_model(const methods::GlobalModel& global_model);
/// Takes the arrays of lend_global_model() from a state, and skips those that are missing. Throws
/// InvalidArgument if an array does not have `count` elements.
methods::GlobalModel::Memory take_global_model(const State& state, std::size_t count, Workspace& where,
                                               Workspace* gpu);
/// Returns the entries that lend_global_model() has added to the state of a method.
State global_model_in(const State& method);

}  // namespace tutti::synchronizer
