# TUTTI_SIMD selects the instruction sets for which the vector loops in src/core/simd and src/compression/codecs are compiled.
# The loops compute the same bits with each instruction set. No other code is compiled for one processor, because its
# results would differ between machines.
set(TUTTI_SIMD all CACHE STRING "Instruction sets of the vector loops. all: every one, chosen at run time; native: this machine's best one")
set_property(CACHE TUTTI_SIMD PROPERTY STRINGS all native)
set(TUTTI_SIMD_ONLY "")  # Highway's name of the only instruction set, such as AVX2; empty for all
if(TUTTI_SIMD STREQUAL "native")
  # The result is not cached, because the build folder may have been copied from another machine.
  set(program ${PROJECT_BINARY_DIR}/best_instruction_set)
  if(NOT EXISTS ${program})
    set(libraries PkgConfig::hwy)
    if(hwy_SOURCES)  # a download, which has not been compiled yet
      set(libraries "")
    endif()
    try_compile(compiled ${PROJECT_BINARY_DIR}/simd SOURCES ${CMAKE_CURRENT_LIST_DIR}/best_instruction_set.cpp ${hwy_SOURCES}
                CMAKE_FLAGS "-DINCLUDE_DIRECTORIES=${PROJECT_SOURCE_DIR}/src/core;${hwy_INCLUDE_DIRS}" LINK_LIBRARIES ${libraries}
                OUTPUT_VARIABLE log COPY_FILE ${program})
    if(NOT compiled)
      message(FATAL_ERROR "TUTTI_SIMD=native: the program that asks for this processor's instruction sets does not compile:\n${log}")
    endif()
  endif()
  execute_process(COMMAND ${program} OUTPUT_VARIABLE TUTTI_SIMD_ONLY COMMAND_ERROR_IS_FATAL ANY)
elseif(NOT TUTTI_SIMD STREQUAL "all")
  message(FATAL_ERROR "TUTTI_SIMD=${TUTTI_SIMD}: expected all or native")
endif()

# tutti_simd(target [sources…]) prepares a target whose folder loops/ contains vector loops. The sources are other files that include
# loops/targets.hpp. The rest of the target does not depend on TUTTI_SIMD, so that presets share its objects in ccache.
function(tutti_simd target)
  # Highway compiles each of these files several times, which works only for one file in each translation unit.
  get_target_property(loops ${target} SOURCES)
  list(FILTER loops INCLUDE REGEX "^loops/")
  set_source_files_properties(${loops} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  # Without optimization, a precompiled header that contains fmt 9 leaves __OPTIMIZE__ defined, because fmt has an optimize pragma.
  # GCC's AVX-512 intrinsics then do not compile.
  set_source_files_properties(${loops} PROPERTIES SKIP_PRECOMPILE_HEADERS ON)
  if(TUTTI_SIMD_ONLY)
    set_source_files_properties(${loops} ${ARGN} PROPERTIES COMPILE_DEFINITIONS TUTTI_SIMD_ONLY=${TUTTI_SIMD_ONLY})
  endif()
endfunction()
