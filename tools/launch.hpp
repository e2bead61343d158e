#pragma once

#include <functional>

#include "tools/command_line.hpp"
#include "tutti/types.hpp"

namespace tutti::tools {

/// Returns the subcommand with the option --ranks, by which it starts its processes itself, without mpirun.
///
/// The process that reads this option starts the ranks, and then only waits for them. It forwards signals to
/// all ranks. If a rank dies after the job has formed, the others are not killed, so that they can save the
/// model.
///
/// If `is_elastic` returns true once the options are read, a process that is killed is replaced, and the job
/// succeeds if one process does and none fails afterwards. `factor` multiplies the number of ranks; it is
/// called then, too.
Subcommand with_ranks(Subcommand subcommand, std::function<bool()> is_elastic = {},
                      std::function<Rank()> factor = {});

/// Returns the subcommand with the option --trace, which sets TUTTI_TRACE.
Subcommand with_trace(Subcommand subcommand);

/// For single-process commands: whether mpirun or srun started this process as a rank other than 0, which
/// should do nothing. The environment alone cannot tell, because a script on any rank passes it on.
bool is_extra_copy();

}  // namespace tutti::tools
