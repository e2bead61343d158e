#pragma once

#include <functional>

#include "base/clock.hpp"
#include "tutti/communicator.hpp"

namespace tutti::train {

/// Lets the lowest rank that has survived a failed collective call `save`, which returns whether it has
/// succeeded. The other ranks return only after that, since a rank that exits makes the launcher end the job.
///
/// Each rank waits for the ranks below it, one after the other. A rank that saves tells all higher ones
/// twice: when it begins, and whether it has succeeded. If it has died, stays silent or fails, even in the
/// middle of saving, the next one takes its turn. `patience` is the time that ranks may need to notice the
/// failure.
///
/// This is no consensus: a rank that seems lost may be alive behind a broken connection. So `save` must be
/// safe if several ranks call it at once.
void save_on_lowest_survivor(Communicator& world, const base::Clock& clock, Seconds patience,
                             const std::function<bool()>& save);

/// Takes the turn of this rank at once. It is for an error that the lower ranks do not know of.
void save_without_waiting(Communicator& world, const std::function<bool()>& save);

}  // namespace tutti::train
