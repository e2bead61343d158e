#pragma once

#include <functional>
#include <span>
#include <string>
#include <string_view>

#include "methods/policies/policy.hpp"

/// The specs of methods, as files store them; see base/resolved_spec.hpp. `ranks` is the size of the job.
namespace tutti::methods {

/// Returns the one spelling of a spec, with its defaults written out. A default that follows the number of
/// ranks, such as the quorum of `async`, is left out, so that it also follows that of a resumed run. A stored
/// spec may not suit this job, so an invalid spec is returned as it is.
std::string resolved_method(std::string_view spec, Rank ranks);

/// Returns a spec without the options that have their defaults. An invalid spec is returned as it is.
std::string shortest_method(std::string_view spec, Rank ranks);

/// Whether two specs do the same in this job.
bool is_same_method(std::string_view one, std::string_view other, Rank ranks);

/// Whether a run with one spec can continue from the full state of a run with the other. They may differ in
/// scale-rate and in whether `auto` may skip steps, since no state depends on these options.
bool has_same_state(std::string_view one, std::string_view other, Rank ranks);

/// Throws InvalidArgument if a job cannot run these phases.
using PhaseCheck = std::function<void(std::span<const Phase> phases)>;

/// Returns `given`, with the stored values of the options that it omits if it names the stored method. It
/// takes no value that `check` refuses, and no file or address. Throws InvalidArgument if `given` is invalid.
std::string continued_method(std::string_view stored, std::string_view given, Rank ranks,
                             const PhaseCheck& check = {});

}  // namespace tutti::methods
