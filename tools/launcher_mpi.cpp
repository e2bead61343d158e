// One module of tutti serves all libraries with the same binary interface, such as MPICH and Intel MPI, and
// the launcher of one can start the other. So without these steps, a job under Intel's mpirun would measure
// the MPICH that the module was linked with. Symbols of a library that is loaded first take precedence.
#include "tools/launcher_mpi.hpp"

#include <dlfcn.h>

#include <filesystem>

#include "base/error.hpp"
#include "base/process.hpp"
#include "tutti/launcher.hpp"

namespace tutti::tools {
namespace {

using base::Process;

/// Returns the nearest ancestor that belongs to Hydra or to the launcher of Open MPI. Its id is 0 under other
/// launchers, such as srun, which have no library of their own.
Process mpi_launcher() {
  Process process = Process::with_id(Process::self().parent);
  while (process.id != 0 && !process.is_mpi_launcher() && process.name != "slurmstepd")
    process = Process::with_id(process.parent);
  const Launcher::Kind kind = find_launcher().kind;
  const bool is_known = (process.is_hydra_proxy() && kind == Launcher::Kind::mpich) ||
                        (process.is_mpi_launcher() && kind == Launcher::Kind::open_mpi);
  return is_known ? process : Process{};
}

}  // namespace

void load_mpi_of_launcher() {
  const Launcher found = find_launcher();
  base::require(
      found.offers_mpi || !found.may_have_peers(),
      "--compare mpi: {} starts the ranks without MPI, so there is no library to measure; use mpirun "
      "instead, as in: mpirun -n 2 tutti bench --compare mpi",
      found.name);
  const Process launcher = mpi_launcher();
  if (launcher.id == 0) return;
  // Debian has all launchers in /usr/bin and their libraries in none of these folders. There, the modules are
  // linked with the right ones.
  const std::filesystem::path program = launcher.target_of("exe");
  const char* const file = launcher.is_hydra_proxy() ? "libmpi.so.12" : "libmpi.so.40";
  for (const char* folder : {"lib", "lib64", "lib/release"}) {
    const std::filesystem::path library = program.parent_path().parent_path() / folder / file;
    std::error_code error;
    if (program.empty() || !std::filesystem::exists(library, error)) continue;
    if (dlopen(library.c_str(), RTLD_NOW | RTLD_GLOBAL) != nullptr) return;
    base::fail<InvalidArgument>(
        "--compare mpi: the library of the launcher {} cannot be loaded: {}; set up the environment of that "
        "MPI installation, or use another mpirun",
        program.string(), dlerror());
  }
}

void require_mpi_of_launcher(const std::string& library) {
  const Process launcher = mpi_launcher();
  if (launcher.id == 0) return;
  const bool uses_open_mpi = dlsym(RTLD_DEFAULT, "ompi_mpi_comm_world") != nullptr;
  base::require(library != "none" && uses_open_mpi != launcher.is_hydra_proxy(),
                "--compare mpi: the launcher belongs to {}, for which this build of tutti has no module. "
                "Install the library of the launcher with its headers and build tutti again, "
                "or use the other mpirun",
                launcher.is_hydra_proxy() ? "MPICH or Intel MPI" : "Open MPI");
}

}  // namespace tutti::tools
