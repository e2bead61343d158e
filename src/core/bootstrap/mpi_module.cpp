#include <dlfcn.h>

#include <algorithm>
#include <array>
#include <functional>

#include "base/error.hpp"
#include "base/options.hpp"
#include "bootstrap/job.hpp"

namespace tutti::bootstrap {
namespace {

/// An MPI library for which tutti can have a module.
struct MpiFamily {
  const char* name;
  const char* module;  ///< file name; the run path of the program or of libtutti.so contains its folder
  const char* symbol;  ///< a symbol that only this library has
};

constexpr std::array families{
    MpiFamily{"Open MPI", "libtutti-mpi-openmpi.so", "ompi_mpi_comm_world"},
    MpiFamily{"MPICH", "libtutti-mpi-mpich.so", "MPIR_Dup_fn"},
};

using Start = Job*(int* argc, char*** argv, const Seconds& start_limit,
                   const std::optional<int>& communicator);

/// The module that this process uses.
struct LoadedModule {
  Start* start = nullptr;
  /// A line for each module that was tried, with its path or the reason why it cannot be loaded.
  std::string report;
};

/// Loads the module of a library. It stays loaded, since MPI may have started threads.
void load(const MpiFamily& family, LoadedModule& module) {
  // Plug-ins of Open MPI use symbols of the library without being linked with it.
  void* const handle = dlopen(family.module, RTLD_NOW | RTLD_GLOBAL);
  void* const start = handle != nullptr ? dlsym(handle, "tutti_start_mpi") : nullptr;
  Dl_info file{};
  const bool loaded = start != nullptr && dladdr(start, &file) != 0;
  module.report += fmt::format("\n  module for {}: {}", family.name, loaded ? file.dli_fname : dlerror());
  module.start = reinterpret_cast<Start*>(start);
}

/// Loads the module for the MPI library that the program has loaded, else for the launcher's, else any.
LoadedModule load_module() {
  const std::string launcher = base::launch_hint().launcher;
  LoadedModule module;
  const auto load_first = [&](const auto& fits) {
    for (const MpiFamily& family : families) {
      if (module.start == nullptr && fits(family)) load(family, module);
    }
  };
  const auto in_use = [](const MpiFamily& family) { return dlsym(RTLD_DEFAULT, family.symbol) != nullptr; };
  const auto launched = [&](const MpiFamily& family) { return launcher.find(family.name) == 0; };
  if (std::ranges::any_of(families, in_use)) {
    load_first(in_use);
  } else {
    load_first(launched);
    load_first(std::not_fn(launched));
  }
  if (module.start == nullptr)
    base::fail<base::AgreedError>(
        "cannot load an MPI library. Install one of these and build tutti again, or start the processes "
        "without MPI, by `tutti train --ranks N` or torchrun:{}",
        module.report);
  return module;
}

}  // namespace

bool program_uses_mpi() {
  // The standard defines the type of this function.
  auto* const query = reinterpret_cast<int (*)(int*)>(dlsym(RTLD_DEFAULT, "MPI_Initialized"));
  int initialized = 0;
  return query != nullptr && query(&initialized) == 0 && initialized != 0;
}

std::unique_ptr<Job> start_mpi(int* argc, char*** argv, Seconds start_limit,
                               std::optional<int> mpi_communicator) {
  static const LoadedModule module = load_module();
  std::unique_ptr<Job> mpi(module.start(argc, argv, start_limit, mpi_communicator));
  if (!mpi_communicator)
    base::require_same_size(base::launch_hint(), mpi->size(), mpi->library() + module.report);
  mpi->start_watch();
  return mpi;
}

}  // namespace tutti::bootstrap
