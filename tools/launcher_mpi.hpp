#pragma once

#include <string>

namespace tutti::tools {

/// For `--compare mpi`. Loads the MPI library that is installed beside the launcher of this process, if there
/// is one, so that the session uses it and not the one that tutti was built with. Call it before the session
/// starts. Throws InvalidArgument if the job has no MPI, or if the library cannot be loaded.
void load_mpi_of_launcher();

/// Throws InvalidArgument if the session does not use the library of the launcher, but another one or none.
/// `library` names the one that it uses.
void require_mpi_of_launcher(const std::string& library);

}  // namespace tutti::tools
