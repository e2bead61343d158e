#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "schedule/schedule.hpp"

namespace tutti::schedule {

/// Prints the schedule as a table with a row for each round and a column for each rank. If `only` is set,
/// there is only the column of that rank.
///
///     >1[0]  sends block 0 to rank 1
///     <1[0]  receives block 0 from rank 1 and overwrites its own
///     +1[0]  receives block 0 from rank 1 and adds it
///     ~1[0]  receives block 0 from rank 1 and keeps it apart
///     =[0]   adds all contributions to block 0 that were kept apart
std::string explain(const Schedule& schedule, std::optional<Rank> only = {});

/// Two lines about the schedule: the rounds on its critical path, the messages and blocks that the busiest
/// rank sends, and the properties that check() proved. For an incorrect schedule, only its first error.
std::string summary_of(const Schedule& schedule);

/// Draws the schedule as a self-contained SVG 1.1 image. Ranks are columns, and time runs downward.
/// Messages are arrows whose color shows how the receiver uses them.
std::string draw_svg(const Schedule& schedule, std::string_view title);

}  // namespace tutti::schedule
