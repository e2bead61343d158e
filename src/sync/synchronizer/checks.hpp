#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/settings.hpp"
#include "methods/policies/policy.hpp"
#include "synchronizer/stepper.hpp"

/// Checks of what a program passes to a Synchronizer.
namespace tutti::synchronizer {

/// Throws InvalidArgument unless Tensors can read and write a tensor.
void require_accessible(const Tensors::Entry& entry, const SyncOptions& options);

/// Returns PlanningPolicy::may_return for these options: the method's own option, or else what the program
/// has said about its optimizer. The result is false for other methods than `auto`, including invalid ones.
std::optional<bool> may_return(const SyncOptions& options);

/// Returns the options that must be equal on all ranks, and that no Reducer is sure to compare.
base::Settings settings_of(const Run& run);

/// Returns the phases of the method. Throws MismatchError if ranks have different tensors or options, and
/// InvalidArgument if they are invalid. Collective.
std::vector<methods::Phase> checked_phases(const Run& run);

/// Returns a hash of the names, sizes and roles of tensors.
std::uint64_t hash_of_layout(const Tensors& tensors);

/// Adds the entries by which require_restorable() recognizes a state. They cover the current parameters if
/// `with_parameters` is true.
void seal(State& state, const Run& run, bool with_parameters);

/// Throws InvalidArgument on every rank unless each has a state that fits it, and all are of the same step.
/// Collective.
void require_restorable(const State& state, const Run& run, bool with_parameters);

}  // namespace tutti::synchronizer
