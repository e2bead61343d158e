#include <dlfcn.h>

#include <algorithm>
#include <functional>
#include <string>

#include "base/error.hpp"
#include "base/launcher.hpp"
#include "base/options.hpp"
#include "bootstrap/job.hpp"
#include "bootstrap/mpi_library.hpp"

namespace tutti::bootstrap {
namespace {

using Start = Job*(const StartOptions& options);

/// The module that this process uses.
struct LoadedModule {
  Start* start = nullptr;
  /// A line for each module that was tried, with its path or the reason why it cannot be loaded.
  std::string report;
  bool is_unknown = false;  ///< whether the program has an MPI library for which there can be no module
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

LoadedModule find_module() {
  const Launcher::Kind launcher = find_launcher().kind;
  LoadedModule module;
  const auto load_first = [&](const auto& fits) {
    for (const MpiFamily& family : mpi_families) {
      if (module.start == nullptr && fits(family)) load(family, module);
    }
  };
  const auto has_launched = [&](const MpiFamily& family) { return family.launcher == launcher; };
  if (const auto library = loaded_mpi_library(); library && library->family != nullptr) {
    load(*library->family, module);
  } else if (library) {
    module.is_unknown = true;
    module.report = fmt::format(
        "\n  there is no module for {}; link the program with the ordinary library of Open MPI or MPICH, or "
        "with one that is compatible with these, such as Intel MPI",
        library->description);
  } else if (std::ranges::any_of(mpi_families, has_launched)) {
    load_first(has_launched);
  } else {
    // Slurm can start either library. Open MPI usually speaks PMIx, and MPICH the older PMI.
    const bool has_pmi = base::environment("PMI_SIZE") || base::environment("PALS_APID");
    const auto usual = has_pmi ? Launcher::Kind::mpich : Launcher::Kind::open_mpi;
    const auto is_usual = [&](const MpiFamily& family) { return family.launcher == usual; };
    load_first(is_usual);
    load_first(std::not_fn(is_usual));
  }
  return module;
}

const LoadedModule& module_of_this_process() {
  static const LoadedModule module = find_module();
  return module;
}

}  // namespace

bool program_uses_mpi() {
  expose_loaded_library();
  // The standard defines the type of this function.
  auto* const query = reinterpret_cast<int (*)(int*)>(dlsym(RTLD_DEFAULT, "MPI_Initialized"));
  int initialized = 0;
  return query != nullptr && query(&initialized) == 0 && initialized != 0;
}

std::string load_mpi_module() {
  const LoadedModule& module = module_of_this_process();
  return module.start == nullptr ? module.report : "";
}

std::unique_ptr<Job> start_mpi(const StartOptions& options) {
  const LoadedModule& module = module_of_this_process();
  if (module.start == nullptr)
    base::fail<base::AgreedError>("cannot load the module for this program's MPI library{}:{}",
                                  module.is_unknown ? "" : "; build tutti again with that library",
                                  module.report);
  const Launcher launcher = find_launcher();  // before MPI_Init changes the variables
  base::note_start_of_mpi();
  std::unique_ptr<Job> mpi(module.start(options));
  if (!options.mpi_communicator)
    base::require_same_job(launcher, mpi->is_singleton() ? std::nullopt : std::optional(mpi->size()),
                           mpi->library() + module.report);
  mpi->start_watch();
  return mpi;
}

}  // namespace tutti::bootstrap
