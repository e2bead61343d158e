# Finds the C++ library of PyTorch in the folder Libtorch_ROOT, or else in the Python package `torch`. The CMake package of PyTorch
# itself requires the CUDA toolkit for most installations.
#
# Sets Libtorch_FOLDER, and Libtorch_PROBLEM if there is no usable library. The target Libtorch::Libtorch is for C++ programs.

# libtorch_ask(python...) sets Libtorch_FOLDER, unless it is set, to the package `torch` of this interpreter.
function(libtorch_ask)
  if(NOT Libtorch_FOLDER)
    execute_process(COMMAND ${ARGN} -c "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])"
                    OUTPUT_VARIABLE folder OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
    set(Libtorch_FOLDER "${folder}" PARENT_SCOPE)
  endif()
endfunction()

set(Libtorch_FOLDER "${Libtorch_ROOT}")
set(Libtorch_PROBLEM "")
if(NOT Libtorch_FOLDER)
  find_package(Python QUIET COMPONENTS Interpreter)
  if(Python_Interpreter_FOUND)
    libtorch_ask(${Python_EXECUTABLE})
    # pip hides the user's packages from a build by environment variables, which -E ignores. Other installers build in a
    # temporary environment, and then the activated one is the only hint.
    if(SKBUILD)
      libtorch_ask(${Python_EXECUTABLE} -E)
      if(DEFINED ENV{VIRTUAL_ENV})
        libtorch_ask($ENV{VIRTUAL_ENV}/bin/python -E)
      endif()
    endif()
  endif()
endif()

if(EXISTS "${Libtorch_FOLDER}/include/torch/csrc/distributed/c10d/Backend.hpp")
  file(STRINGS ${Libtorch_FOLDER}/share/cmake/Torch/TorchConfig.cmake old_abi REGEX "_GLIBCXX_USE_CXX11_ABI=0")
  if(old_abi)
    set(Libtorch_PROBLEM "${Libtorch_FOLDER} uses the old ABI of GCC, so install a newer PyTorch")
  endif()
elseif(Libtorch_ROOT)
  set(Libtorch_PROBLEM "Libtorch_ROOT=${Libtorch_ROOT} has no PyTorch")
elseif(SKBUILD)
  string(CONCAT Libtorch_PROBLEM "${Python_EXECUTABLE} has no PyTorch. tutti is compiled for the PyTorch that you use, so install that "
                "first: pip install torch. If you have, your installer hides it from the build: add --no-build-isolation, after "
                "pip install --upgrade scikit-build-core")
elseif(Python_Interpreter_FOUND)
  set(Libtorch_PROBLEM "${Python_EXECUTABLE} has no PyTorch, so select another Python with -DPython_EXECUTABLE=FILE")
else()
  set(Libtorch_PROBLEM "no Python found")
endif()

if(Libtorch_PROBLEM)
  set(Libtorch_FOLDER "")
endif()
include(FindPackageHandleStandardArgs)
find_package_handle_standard_args(Libtorch REQUIRED_VARS Libtorch_FOLDER REASON_FAILURE_MESSAGE "${Libtorch_PROBLEM}")
if(Libtorch_FOUND AND NOT TARGET Libtorch::Libtorch)
  add_library(Libtorch::Libtorch INTERFACE IMPORTED)
  target_include_directories(Libtorch::Libtorch SYSTEM INTERFACE ${Libtorch_FOLDER}/include ${Libtorch_FOLDER}/include/torch/csrc/api/include)
  target_link_libraries(Libtorch::Libtorch INTERFACE ${Libtorch_FOLDER}/lib/libtorch_cpu.so ${Libtorch_FOLDER}/lib/libc10.so)
endif()
