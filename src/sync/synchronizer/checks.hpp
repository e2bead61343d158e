#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/settings.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

/// Checks of what a program passes to a Synchronizer.
namespace tutti::synchronizer {

/// Throws InvalidArgument if a tensor has neither values nor callbacks, has an unsupported type, or has a
/// gradient buffer that does not fit it.
void require_accessible(const Tensors::Entry& entry, const SyncOptions& options);

/// Returns whether `auto` may go back to bsp (PlanningPolicy::may_return). The method's option
/// back-to-bsp= decides, or else SyncHooks::lists_optimizer_state. If neither is set, the result is empty,
/// and `auto` may go back if the program has listed optimizer tensors. Other methods never go back.
std::optional<bool> may_return(const SyncOptions& options);

/// Returns the options that must be equal on all ranks. Some options of the Reducer are included, since not
/// every method creates a Reducer that would compare them.
base::Settings settings_of(const Run& run);

/// Validates the tensors and options, and returns the phases of the method. Throws MismatchError if they
/// differ between ranks, and InvalidArgument if they are invalid. Collective.
std::vector<methods::Phase> checked_phases(const Run& run);

/// Returns the setting with which this run continues one that has stored the text `stored`: the program's
/// setting, with the stored values of the options that it omits, as far as this job can use them.
Setting continued_setting(const Run& run, std::string_view stored);

/// A role as files have it. Neither value depends on the enumeration, and neither may change.
struct StoredRole {
  int code = 0;
  std::string_view name;
};

StoredRole stored_role(Synchronizer::Role role);

/// Returns a hash of the names, sizes and roles of tensors.
std::uint64_t hash_of_layout(const Tensors& tensors);

/// Returns the checksum of a result of State::for_rank(). It also covers the rank, the number of ranks, the
/// layout of the parameters, and `salt`.
std::uint64_t checksum_of(State state, const Run& run, std::string_view salt = {});
/// Sets the entry "checksum" of this rank.
void add_checksum(State& state, const Run& run);
/// Adds the hashes that checked_state() verifies to a state. With `with_parameters`, they include a hash of
/// the current parameter values.
void add_checksums(State& state, const Run& run, bool with_parameters);
/// Returns the error message for a state that does not match its checksum.
std::string describe_foreign_state(const Run& run);

struct CheckedState {
  State state;      ///< in the current version
  Setting setting;  ///< with which the run continues
};

/// Upgrades and checks a state. Throws InvalidArgument on all ranks unless every rank has a state that
/// matches its rank, model and options, and all states were saved at the same step. Collective.
CheckedState checked_state(State state, const Run& run, bool with_parameters);

}  // namespace tutti::synchronizer
