#pragma once

#include <dlfcn.h>
#include <link.h>

#include <algorithm>
#include <array>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "tutti/launcher.hpp"

/// Recognizes the MPI library of a process. Handles such as MPI_Comm differ between libraries, so code that
/// was compiled for one of them crashes in another. The library for LD_PRELOAD also includes this header.
namespace tutti::bootstrap {

/// MPI libraries with the same binary interface.
struct MpiFamily {
  const char* name;
  // The run path of the program or of the library that loads these files contains their folder.
  const char* module;
  const char* preload_module;
  const char* symbol;  ///< a symbol that only these libraries have
  Launcher::Kind launcher;
};

inline constexpr std::array mpi_families{
    MpiFamily{"Open MPI", "libtutti-mpi-openmpi.so", "libtutti-preload-openmpi.so", "ompi_mpi_comm_world",
              Launcher::Kind::open_mpi},
    MpiFamily{"MPICH", "libtutti-mpi-mpich.so", "libtutti-preload-mpich.so", "MPIR_Dup_fn",
              Launcher::Kind::mpich},
};

struct MpiLibrary {
  const MpiFamily* family = nullptr;  ///< null if tutti does not work with this library
  std::string description;            ///< its path, and what else is known about it
};

/// If the process has already loaded libmpi, makes its symbols global (RTLD_GLOBAL). Python loads mpi4py with
/// RTLD_LOCAL, which hides them, and tutti could then end up with a second MPI library.
inline void expose_loaded_library() {
  std::vector<std::string> paths;
  dl_iterate_phdr(
      [](dl_phdr_info* object, std::size_t, void* found) {
        const std::string_view path = object->dlpi_name;
        if (path.substr(path.rfind('/') + 1).starts_with("libmpi"))
          static_cast<std::vector<std::string>*>(found)->emplace_back(path);
        return 0;
      },
      &paths);
  for (const std::string& path : paths) dlopen(path.c_str(), RTLD_LAZY | RTLD_NOLOAD | RTLD_GLOBAL);
}

/// Returns the library to which the dynamic linker binds calls of MPI, if the process has loaded one.
inline std::optional<MpiLibrary> loaded_mpi_library() {
  expose_loaded_library();
  // Profilers define the names without the prefix P, and stubs for serial programs only those.
  const void* function = dlsym(RTLD_DEFAULT, "PMPI_Initialized");
  if (function == nullptr) function = dlsym(RTLD_DEFAULT, "MPI_Initialized");
  Dl_info file{};
  if (function == nullptr || dladdr(function, &file) == 0) return {};
  // If the library is a part of the program, the result is null, which is RTLD_DEFAULT.
  void* const library = dlopen(file.dli_fname, RTLD_LAZY | RTLD_NOLOAD);
  // MPICH's ordinary library has this function too, and answers with -1.
  auto* const abi_version = reinterpret_cast<int (*)(int*, int*)>(dlsym(library, "MPI_Abi_get_version"));
  int major = 0;
  int minor = 0;
  if (abi_version != nullptr && abi_version(&major, &minor) == 0 && major > 0)
    return MpiLibrary{.description = file.dli_fname + std::string(", which has the standard ABI of MPI 5")};
  const auto* const family = std::ranges::find_if(
      mpi_families, [&](const MpiFamily& each) { return dlsym(library, each.symbol) != nullptr; });
  return MpiLibrary{family != mpi_families.end() ? family : nullptr, file.dli_fname};
}

}  // namespace tutti::bootstrap
