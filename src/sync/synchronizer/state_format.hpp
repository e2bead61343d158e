#pragma once

#include <string_view>

#include "base/stored_format.hpp"
#include "synchronizer/setting.hpp"
#include "tutti/state.hpp"

/// The versions of what Synchronizer::save() returns. Version 1 has no stamp. It differs from version 2 in
/// these points:
/// - It has no entry "setting", and its checksum covers the method and the codec as the user has spelled
/// them.
/// - Its `local` may be that of tutti 0.4, whose default was plain averaging.
/// - Its automatic outer momentum had no bound, and scale-rate was on by default. Both rules changed what the
///   program had asked for, so the run continues under today's, with its velocity. The upgrade adds the entry
///   "method/notice", which the stepper prints.
/// - The reports of an exchange in flight are raw bytes.
/// - The codecs that `auto` has measured have numbers instead of names.
namespace tutti::synchronizer {

struct Run;

inline constexpr base::StoredFormat state_format{"synchronizer state", 2};

/// Tells the user of an upgraded state or journal why its results change.
inline constexpr std::string_view notice_of_bounded_momentum =
    "an older release recorded this run, so its results can differ: the outer momentum is now bounded, and "
    "Adam's learning rate is scaled only with scale-rate=on";

/// Brings a state to the current version, after verifying its old checksum. A caller that knows the spelling
/// with which a state of version 1 was saved puts it into the entry "setting". Otherwise it must be the one
/// that the program has passed to this run. Throws NewerFormat or InvalidArgument.
void upgrade_state(State& state, const Run& run);

/// The part of upgrade_state() that a checkpoint of `tutti train` needs too, since it has the same entries
/// "method/…" and "rank/R/method/…". Returns the resolved setting. `is_of_0_4` says that the file is known to
/// be from that release. Otherwise the entries decide, which they cannot do during a warm-up.
Setting upgrade_method_of_version_1(State& state, Setting spelled, bool is_of_0_4 = false);

}  // namespace tutti::synchronizer
