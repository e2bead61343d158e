// libtutti_preload.so, which forwards functions of MPI to the module for the program's MPI library.
//
// It must not link an MPI library, which would replace that of the program, or load in every process that
// inherits LD_PRELOAD. So it knows none of MPI's types. Each argument is an integer or a pointer, and takes
// one register or one word of the stack.
#include <dlfcn.h>

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>

#include "bootstrap/mpi_library.hpp"
#include "tutti/export.hpp"

namespace {

using Word = std::intptr_t;

/// Passing calls on instead would hang the job if other ranks have had no error.
[[noreturn]] void exit_with(const std::string& problem) {
  static_cast<void>(std::fprintf(stderr, "libtutti_preload.so: error: %s\n", problem.c_str()));
  static_cast<void>(std::fflush(nullptr));
  std::_Exit(1);
}

void* load_module() {
  const auto library = tutti::bootstrap::loaded_mpi_library();
  if (!library) exit_with("the program calls MPI, but has loaded no MPI library");
  if (library->family == nullptr)
    exit_with("tutti does not work with " + library->description + "; run the program without this library");
  void* const module = dlopen(library->family->preload_module, RTLD_LAZY | RTLD_LOCAL);
  if (module == nullptr)
    exit_with(std::string(dlerror()) + "; build tutti again with " + library->description);
  return module;
}

void* find_function(const char* name) {
  static void* const module = load_module();
  return dlsym(module, name);
}

template <class... Words>
int call(void* function, Words... arguments) {
  return reinterpret_cast<int (*)(Words...)>(function)(arguments...);
}

}  // namespace

#define TUTTI_FORWARD(NAME, PARAMETERS, ...)            \
  extern "C" TUTTI_API int NAME PARAMETERS {            \
    static void* const function = find_function(#NAME); \
    return call(function __VA_OPT__(, ) __VA_ARGS__);   \
  }
#define TUTTI_FORWARD_6(NAME) \
  TUTTI_FORWARD(NAME, (Word a, Word b, Word c, Word d, Word e, Word f), a, b, c, d, e, f)
#define TUTTI_FORWARD_7(NAME) \
  TUTTI_FORWARD(NAME, (Word a, Word b, Word c, Word d, Word e, Word f, Word g), a, b, c, d, e, f, g)

TUTTI_FORWARD(MPI_Init, (Word a, Word b), a, b)
TUTTI_FORWARD(MPI_Init_thread, (Word a, Word b, Word c, Word d), a, b, c, d)
TUTTI_FORWARD(MPI_Finalize, ())
TUTTI_FORWARD(MPI_Intercomm_merge, (Word a, Word b, Word c), a, b, c)
TUTTI_FORWARD(MPI_Barrier, (Word a), a)
TUTTI_FORWARD_6(MPI_Allreduce)
TUTTI_FORWARD_6(MPI_Allreduce_c)
TUTTI_FORWARD_6(MPI_Reduce_scatter)
TUTTI_FORWARD_6(MPI_Reduce_scatter_c)
TUTTI_FORWARD_6(MPI_Reduce_scatter_block)
TUTTI_FORWARD_6(MPI_Reduce_scatter_block_c)
TUTTI_FORWARD_7(MPI_Reduce)
TUTTI_FORWARD_7(MPI_Reduce_c)
TUTTI_FORWARD_7(MPI_Allgather)
TUTTI_FORWARD_7(MPI_Allgather_c)
TUTTI_FORWARD_7(MPI_Alltoall)
TUTTI_FORWARD_7(MPI_Alltoall_c)
