#pragma once

#include <span>
#include <string_view>

#include "synchronizer/lockstep/divergence_check.hpp"
#include "tutti/state.hpp"

/// The reports of an exchange in flight, as a saved state has them: an array "NAME/FIELD" for each field,
/// with one element for each rank. The layout of DeltaReport is therefore free to change.
namespace tutti::synchronizer {

void save_reports(State& state, std::string_view name, std::span<const DeltaReport> reports);

/// Throws InvalidArgument if an array is missing, or does not fit `reports`.
void load_reports(const State& state, std::string_view name, std::span<DeltaReport> reports);

}  // namespace tutti::synchronizer
