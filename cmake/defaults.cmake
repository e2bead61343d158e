# Settings for all of tutti. If tutti is a subfolder of another project, they end with its folder.
if(PROJECT_IS_TOP_LEVEL)
  if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
    set(CMAKE_BUILD_TYPE Release CACHE STRING "Build type" FORCE)
  endif()
  set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
else()
  # A subfolder inherits these from its parent, whose modules and headers could have the names of ours.
  set(CMAKE_MODULE_PATH "")
  set_property(DIRECTORY PROPERTY INCLUDE_DIRECTORIES "")
  # The parent's -ffast-math would reorder sums, and remove the checks for NaN.
  add_compile_options(-fno-fast-math)
endif()
list(PREPEND CMAKE_MODULE_PATH ${CMAKE_CURRENT_LIST_DIR})

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # tutti has no modules, and scanning takes as long as compiling a small file
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_VISIBILITY_INLINES_HIDDEN ON)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
# Programs and libtutti find the modules for MPI libraries in their DT_RPATH. The newer DT_RUNPATH would be searched after
# LD_LIBRARY_PATH, which may contain the modules of another version of tutti.
set(CMAKE_BUILD_RPATH ${PROJECT_BINARY_DIR})
add_link_options(-Wl,--disable-new-dtags)

find_program(TUTTI_CCACHE ccache)
mark_as_advanced(TUTTI_CCACHE)
if(TUTTI_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  # ccache stores files that use a precompiled header only with these two settings (manual of ccache, "Precompiled headers").
  set(CMAKE_CXX_COMPILER_LAUNCHER env CCACHE_SLOPPINESS=pch_defines,time_macros ${TUTTI_CCACHE})
  set(CMAKE_C_COMPILER_LAUNCHER ${TUTTI_CCACHE})
endif()

set(TUTTI_SANITIZE "" CACHE STRING "Sanitizers, as -fsanitize takes them (address, undefined, thread)")
if(TUTTI_SANITIZE)
  add_compile_options(-fsanitize=${TUTTI_SANITIZE} -fno-omit-frame-pointer -fno-sanitize-recover=all)
  add_link_options(-fsanitize=${TUTTI_SANITIZE})
endif()
