#pragma once

#include <functional>

#include "tools/command_line.hpp"
#include "tutti/types.hpp"

namespace tutti::tools {

/// Returns the subcommand with the option --ranks, by which it starts its processes itself, without mpirun.
///
/// The process that reads this option starts the ranks, and then only waits for them. It forwards signals to
/// all ranks. If a rank dies, the others are not killed, so that they can save the model.
///
/// If `is_elastic` returns true once the options are read, a process that is killed is replaced, and the job
/// has succeeded as soon as one process has. `factor` multiplies the number of ranks; it is called then, too.
Subcommand with_ranks(Subcommand subcommand, std::function<bool()> is_elastic = {},
                      std::function<Rank()> factor = {});

/// Returns the subcommand with the option --trace, which sets TUTTI_TRACE.
Subcommand with_trace(Subcommand subcommand);

/// For commands that need no ranks: whether mpirun or srun has started this process beside a rank 0, which
/// does the work. The variables of a launcher do not tell that, since a script on any rank passes them on.
bool is_extra_copy();

}  // namespace tutti::tools
