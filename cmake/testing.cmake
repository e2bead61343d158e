# Tests run about once each time they are compiled, so low optimization saves time in total.
# With it, GCC 12 prints false warnings about bounds in its own string functions.
set(TUTTI_TEST_OPTIONS $<$<CONFIG:Release>:-O1;-Wno-array-bounds>)

# tutti_test(name SOURCES … LAYERS …) defines a Catch2 program in one process, with the ctest entry <name>.
#   With LONG, the entry <name>.long checks more cases; see tests/support/amount.hpp.
# tutti_mpi_test(name SOURCES … LAYERS … RANKS …) defines the same under mpirun, with the entries <name>.p1, <name>.p2, …
#
# Tests with the label `long` repeat others with more cases or ranks. `scripts/test long` runs them.
#
# Catch2 itself is compiled once, without optimization, because it only counts and reports.
add_library(tutti_catch STATIC ${PROJECT_SOURCE_DIR}/tests/support/catch_session.cpp)
target_compile_options(tutti_catch PRIVATE -O0)
target_include_directories(tutti_catch PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_link_libraries(tutti_catch PUBLIC Catch2::Catch2)
target_compile_definitions(tutti_catch PUBLIC $<$<VERSION_GREATER_EQUAL:${Catch2_VERSION},3>:TUTTI_CATCH3=1>)

add_library(tutti_catch_main STATIC ${PROJECT_SOURCE_DIR}/tests/support/main.cpp)
target_link_libraries(tutti_catch_main PUBLIC tutti_catch tutti_base)

# This main function is for tests under mpirun. It prints the reports of all failing ranks, and has a watchdog.
if(TUTTI_MPI_FLAVOUR)
  add_library(tutti_catch_mpi_main STATIC ${PROJECT_SOURCE_DIR}/tests/support/mpi_main.cpp)
  target_link_libraries(tutti_catch_mpi_main PUBLIC tutti_catch tutti_base PRIVATE MPI::MPI_CXX tutti_warnings)
endif()

# The precompiled header of the tests also contains Catch2.
# Tests are compiled with -fPIE, so they cannot use the precompiled header of the layers.
if(Catch2_VERSION VERSION_GREATER_EQUAL 3)
  set(catch_header <catch2/catch_all.hpp>)
else()
  set(catch_header <catch2/catch.hpp>)
endif()
add_library(tutti_test_headers OBJECT EXCLUDE_FROM_ALL ${PROJECT_SOURCE_DIR}/tests/support/main.cpp)
set_target_properties(tutti_test_headers PROPERTIES POSITION_INDEPENDENT_CODE OFF)
target_compile_options(tutti_test_headers PRIVATE -fPIE ${TUTTI_TEST_OPTIONS})
target_link_libraries(tutti_test_headers PRIVATE tutti_catch_main tutti_warnings)
target_precompile_headers(tutti_test_headers PRIVATE ${TUTTI_PRECOMPILED} ${catch_header})

set(TUTTI_MPI_FLAGS "")
set(TUTTI_MPI_ENVIRONMENT "TUTTI_TUNING_FILE=off")
if(TUTTI_MPI_FLAVOUR STREQUAL "openmpi")
  set(TUTTI_MPI_FLAGS --oversubscribe)
  set(TUTTI_MPI_ENVIRONMENT "TUTTI_TUNING_FILE=off" "OMPI_ALLOW_RUN_AS_ROOT=1" "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"
      "OMPI_MCA_mpi_yield_when_idle=1" "OMPI_MCA_rmaps_base_oversubscribe=1" "OMPI_MCA_hwloc_base_binding_policy=none"
      "PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe")
endif()

function(tutti_test_program name)
  cmake_parse_arguments(arg "" "MAIN" "SOURCES;LAYERS;LIBRARIES;RANKS;TIMEOUT;LABELS" ${ARGN})
  add_executable(${name} ${arg_SOURCES})
  if(NOT arg_MAIN)
    set(arg_MAIN tutti_catch_main)
  endif()
  target_link_libraries(${name} PRIVATE ${arg_MAIN} tutti_warnings ${arg_LIBRARIES})
  foreach(layer IN LISTS arg_LAYERS)
    target_link_libraries(${name} PRIVATE tutti_${layer})
  endforeach()
  target_compile_definitions(${name} PRIVATE TUTTI_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
  target_compile_options(${name} PRIVATE ${TUTTI_TEST_OPTIONS})
  target_precompile_headers(${name} REUSE_FROM tutti_test_headers)
endfunction()

# The programs of the tests with the label `unit`. The sanitizer presets build only these.
add_custom_target(unit_tests)

# Timeout multiplier for unit tests, which run several times slower under a sanitizer, and up to 17 times under the thread sanitizer.
set(TUTTI_TEST_SLOWDOWN 1)
if(TUTTI_SANITIZE MATCHES thread)
  set(TUTTI_TEST_SLOWDOWN 20)
elseif(TUTTI_SANITIZE)
  set(TUTTI_TEST_SLOWDOWN 5)
endif()

function(tutti_test name)
  cmake_parse_arguments(arg "LONG" "TIMEOUT" "LABELS" ${ARGN})
  tutti_test_program(${name} ${arg_UNPARSED_ARGUMENTS})
  if(NOT arg_TIMEOUT)
    set(arg_TIMEOUT 120)
  endif()
  math(EXPR arg_TIMEOUT "${TUTTI_TEST_SLOWDOWN} * ${arg_TIMEOUT}")
  add_dependencies(unit_tests ${name})
  add_test(NAME ${name} COMMAND ${name})
  set_tests_properties(${name} PROPERTIES TIMEOUT ${arg_TIMEOUT} LABELS "unit;${arg_LABELS}")
  if(arg_LONG)
    add_test(NAME ${name}.long COMMAND ${name})
    math(EXPR long_timeout "${TUTTI_TEST_SLOWDOWN} * 900")
    set_tests_properties(${name}.long PROPERTIES TIMEOUT ${long_timeout} LABELS "unit;long;${arg_LABELS}" ENVIRONMENT TUTTI_TEST_LONG=1)
  endif()
endfunction()

# tutti_long_tests(names…) adds the label `long` to tests that repeat others with more cases or ranks.
function(tutti_long_tests)
  foreach(name IN LISTS ARGN)
    set_property(TEST ${name} APPEND PROPERTY LABELS long)
  endforeach()
endfunction()

# tutti_mpi_command(variable ranks limit) sets the variable to the command that starts a test under mpirun.
# A test that hangs is ended by the first of three limits: the watchdog in the process,
# this `timeout`, and the limit of ctest.
function(tutti_mpi_command out ranks limit)
  set(${out} timeout --signal=TERM --kill-after=5 ${limit} ${MPIEXEC_EXECUTABLE} ${TUTTI_MPI_FLAGS} ${MPIEXEC_NUMPROC_FLAG} ${ranks}
      PARENT_SCOPE)
endfunction()

function(tutti_mpi_entry entry ranks timeout)
  tutti_mpi_command(launch ${ranks} ${timeout})
  math(EXPR outer "${timeout} + 15")
  math(EXPR watchdog "${timeout} - 10")
  add_test(NAME ${entry}.p${ranks} COMMAND ${launch} ${ARGN})
  set_tests_properties(${entry}.p${ranks} PROPERTIES TIMEOUT ${outer} LABELS mpi PROCESSORS ${ranks}
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_TEST_LIMIT=${watchdog}" RUN_SERIAL TRUE)
endfunction()

function(tutti_mpi_test name)
  if(NOT TUTTI_MPI_FLAVOUR)
    return()
  endif()
  cmake_parse_arguments(arg "" "TIMEOUT" "RANKS" ${ARGN})
  tutti_test_program(${name} MAIN tutti_catch_mpi_main ${arg_UNPARSED_ARGUMENTS})
  if(NOT arg_TIMEOUT)
    set(arg_TIMEOUT 120)
  endif()
  if(NOT arg_RANKS)
    set(arg_RANKS 1 2 3 4 5 8)
  endif()
  foreach(ranks IN LISTS arg_RANKS)
    tutti_mpi_entry(${name} ${ranks} ${arg_TIMEOUT} $<TARGET_FILE:${name}>)
  endforeach()
endfunction()

# Debian's packages of NumPy and pytest belong to the Python of the system, which need not be the first one in PATH.
find_program(TUTTI_PYTHON python3 HINTS /usr/bin)
mark_as_advanced(TUTTI_PYTHON)

# tutti_pytest(name file [options of pytest…]) defines the ctest entry <name>. It leaves no files among the sources.
function(tutti_pytest name file)
  add_test(NAME ${name} COMMAND ${TUTTI_PYTHON} -B -m pytest -p no:cacheprovider -ra ${CMAKE_CURRENT_SOURCE_DIR}/${file} ${ARGN})
endfunction()

# tutti_mpi_pytest(name file timeout [options of pytest…]) defines such an entry for tests that start MPI jobs; see `mpirun` in
# tests/support/programs.py.
function(tutti_mpi_pytest name file timeout)
  tutti_pytest(${name} ${file} ${ARGN})
  string(JOIN " " launcher ${MPIEXEC_EXECUTABLE} ${TUTTI_MPI_FLAGS} ${MPIEXEC_NUMPROC_FLAG})
  set_tests_properties(${name} PROPERTIES TIMEOUT ${timeout} LABELS mpi SKIP_REGULAR_EXPRESSION "= [0-9]+ skipped"
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};TUTTI_BUILD=${PROJECT_BINARY_DIR};TUTTI_TEST_LAUNCHER=${launcher}")
endfunction()
