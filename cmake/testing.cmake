# Tests run about once each time they are compiled, so low optimization saves time in total. Simulated devices and references do
# most of their computing, and get more.
set(TUTTI_TEST_OPTIONS "$<$<CONFIG:Release>:-Og;${TUTTI_FALSE_WARNINGS}>")
set(TUTTI_SIMULATION_OPTIONS ${TUTTI_QUICK_OPTIONS})

# lld links a program of the tests several times faster. What users get is linked as they would link it.
# Not mold: its version 1.10 sometimes never returns, and at some code sizes writes a program that the loader refuses.
include(CheckLinkerFlag)
check_linker_flag(CXX -fuse-ld=lld TUTTI_HAVE_LLD)
set(TUTTI_TEST_LINKER "")
if(TUTTI_HAVE_LLD AND NOT TUTTI_SANITIZE)
  set(TUTTI_TEST_LINKER -fuse-ld=lld)
endif()

# The only object of the tests that contains the names of this clone's folders.
add_library(tutti_test_paths STATIC ${PROJECT_SOURCE_DIR}/tests/support/paths.cpp)
set_target_properties(tutti_test_paths PROPERTIES UNITY_BUILD OFF)
target_include_directories(tutti_test_paths PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_compile_definitions(tutti_test_paths PRIVATE TUTTI_SOURCE_DIR="${PROJECT_SOURCE_DIR}" TUTTI_BINARY_DIR="${PROJECT_BINARY_DIR}")

# Catch2 itself is compiled once, without optimization, because it only counts and reports.
add_library(tutti_catch STATIC ${PROJECT_SOURCE_DIR}/tests/support/catch_session.cpp)
target_compile_options(tutti_catch PRIVATE -O0)
target_include_directories(tutti_catch PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_link_libraries(tutti_catch PUBLIC Catch2::Catch2 tutti_test_paths PRIVATE tutti_base)
target_compile_definitions(tutti_catch PUBLIC $<$<VERSION_GREATER_EQUAL:${Catch2_VERSION},3>:TUTTI_CATCH3=1>)

# The main function runs test cases in virtual time. The functions that replace those of libc are not instrumented, because they can be
# called before a sanitizer has started, and they switch between stacks.
add_library(tutti_virtual_time STATIC ${PROJECT_SOURCE_DIR}/tests/support/virtual_time.cpp)
target_include_directories(tutti_virtual_time PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_link_libraries(tutti_virtual_time PUBLIC tutti_base ${CMAKE_DL_LIBS} PRIVATE tutti_warnings)
target_compile_options(tutti_virtual_time PRIVATE -O2 -fno-sanitize=all)
if(TUTTI_SANITIZE MATCHES thread)
  target_compile_definitions(tutti_virtual_time PRIVATE "TUTTI_NO_VIRTUAL_TIME=\"the thread sanitizer needs real threads\"")
elseif(TUTTI_SANITIZE AND CMAKE_CXX_COMPILER_ID MATCHES Clang)
  target_compile_definitions(tutti_virtual_time PRIVATE "TUTTI_NO_VIRTUAL_TIME=\"the sanitizers of Clang replace the same functions\"")
endif()

add_library(tutti_catch_main STATIC ${PROJECT_SOURCE_DIR}/tests/support/main.cpp)
target_link_libraries(tutti_catch_main PUBLIC tutti_catch tutti_virtual_time PRIVATE tutti_warnings)
target_compile_options(tutti_catch_main PRIVATE ${TUTTI_TEST_OPTIONS})

# This main function is for tests under mpirun. It prints the reports of all failing ranks, and has a watchdog.
if(TUTTI_MPI_FLAVOUR)
  add_library(tutti_catch_mpi_main STATIC ${PROJECT_SOURCE_DIR}/tests/support/mpi_main.cpp)
  target_link_libraries(tutti_catch_mpi_main PUBLIC tutti_catch tutti_base PRIVATE MPI::MPI_CXX tutti_warnings)
  target_compile_options(tutti_catch_mpi_main PRIVATE ${TUTTI_TEST_OPTIONS})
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

# tutti_test_program(name SOURCES … LAYERS … [LIBRARIES …] [MAIN library]) defines a Catch2 program.
function(tutti_test_program name)
  cmake_parse_arguments(arg "" "MAIN" "SOURCES;LAYERS;LIBRARIES" ${ARGN})
  add_executable(${name} ${arg_SOURCES})
  if(NOT arg_MAIN)
    set(arg_MAIN tutti_catch_main)
  endif()
  target_link_libraries(${name} PRIVATE ${arg_MAIN} tutti_warnings ${arg_LIBRARIES})
  foreach(layer IN LISTS arg_LAYERS)
    target_link_libraries(${name} PRIVATE tutti_${layer})
  endforeach()
  target_compile_options(${name} PRIVATE ${TUTTI_TEST_OPTIONS})
  target_link_options(${name} PRIVATE ${TUTTI_TEST_LINKER})
  target_precompile_headers(${name} REUSE_FROM tutti_test_headers)
endfunction()

# The programs of the tests with the label `unit`. The preset asan builds only these.
add_custom_target(unit_tests)

# The programs of the tests with the label `threads`, whose layers share data between threads. The preset tsan builds only these.
add_custom_target(thread_tests)

# The programs of the tests with the label `quick` or `quick-per-build`. Without arguments, scripts/test builds only these.
add_custom_target(quick_tests)

# Timeout multiplier for unit tests, which run several times slower under a sanitizer, and up to 17 times under the thread sanitizer.
set(TUTTI_TEST_SLOWDOWN 1)
if(TUTTI_SANITIZE MATCHES thread)
  set(TUTTI_TEST_SLOWDOWN 20)
elseif(TUTTI_SANITIZE)
  set(TUTTI_TEST_SLOWDOWN 5)
endif()

# Programs that only the long tier runs are not built by default.
add_custom_target(long_tests)
function(tutti_for_long_tests)
  set_target_properties(${ARGN} PROPERTIES EXCLUDE_FROM_ALL ON)
  add_dependencies(long_tests ${ARGN})
endfunction()

# tutti_catch_entry(name program labels seconds [arguments…]) defines a ctest entry for a Catch2 program. The time limit applies to
# each test case. It is only a backstop against hangs, so it must be far longer than any test case takes on a busy machine.
function(tutti_catch_entry name program labels seconds)
  math(EXPR seconds "${TUTTI_TEST_SLOWDOWN} * ${seconds}")
  add_test(NAME ${name} COMMAND ${program} ${ARGN})
  set_tests_properties(${name} PROPERTIES LABELS "${labels}" SKIP_RETURN_CODE 77 ENVIRONMENT TUTTI_TEST_CASE_SECONDS=${seconds})
endfunction()

# tutti_test(name SOURCES … LAYERS …) defines a Catch2 program in one process, with the ctest entry <name>.
#   LONG       adds the entry <name>.long, which checks more cases in the long tier; see tests/support/amount.hpp
#   ONLY_LONG  builds and runs it only for the long tier
#   NOT_QUICK  builds and runs it only for `scripts/test all`
#   PER_BUILD  marks a quick test that depends on the instruction sets or on CUDA, so that CI runs it in both of its builds
#   THREADS    also runs it under the thread sanitizer
#   SLOW_CASES moves its cases with the tag [slow] to the entry <name>.slow, which only `scripts/test all` runs
function(tutti_test name)
  cmake_parse_arguments(arg "LONG;ONLY_LONG;NOT_QUICK;PER_BUILD;THREADS;SLOW_CASES" "" "" ${ARGN})
  tutti_test_program(${name} ${arg_UNPARSED_ARGUMENTS})
  set(labels unit)
  if(arg_THREADS)
    list(APPEND labels threads)
    add_dependencies(thread_tests ${name})
  endif()
  set(per_build "")
  if(arg_PER_BUILD)
    set(per_build -per-build)
  endif()
  set(filter "")
  if(arg_SLOW_CASES)
    set(filter "~[slow]")
    tutti_catch_entry(${name}.slow ${name} "${labels}" 900 "[slow]")
  endif()
  if(arg_ONLY_LONG)
    tutti_for_long_tests(${name})
    list(APPEND labels long)
  else()
    add_dependencies(unit_tests ${name})
    if(NOT arg_NOT_QUICK)
      list(APPEND labels quick${per_build})
      add_dependencies(quick_tests ${name})
    endif()
  endif()
  tutti_catch_entry(${name} ${name} "${labels}" 900 ${filter})
  if(arg_LONG)
    tutti_catch_entry(${name}.long ${name} "unit;long" 3600)
    set_property(TEST ${name}.long APPEND PROPERTY ENVIRONMENT TUTTI_TEST_LONG=1)
  endif()
endfunction()

# tutti_mpi_test_program(name SOURCES … LAYERS …) defines a Catch2 program for mpirun. tests/unit/core/mpi/suites_test.py runs it.
function(tutti_mpi_test_program name)
  if(TUTTI_MPI_FLAVOUR)
    tutti_test_program(${name} MAIN tutti_catch_mpi_main ${ARGN})
  endif()
endfunction()

# Debian's packages of NumPy and pytest belong to the Python of the system, which need not be the first one in PATH. A user
# without root has them in another one.
function(tutti_check_python is_usable python)
  execute_process(COMMAND ${python} -c "from importlib.util import find_spec; assert all(map(find_spec, ['matplotlib', 'numpy', 'pytest_timeout']))"
                  RESULT_VARIABLE status ERROR_QUIET)
  if(NOT status EQUAL 0)
    set(${is_usable} FALSE PARENT_SCOPE)
  endif()
endfunction()
find_program(TUTTI_PYTHON python3 HINTS /usr/bin VALIDATOR tutti_check_python)
find_program(TUTTI_PYTHON python3 HINTS /usr/bin)  # if none has them, the tests name the module that is missing
mark_as_advanced(TUTTI_PYTHON)

# tutti_pytest(name python files and options…) defines a ctest entry for the normal tier of these files. Each test in it has a
# time limit of its own, so the limit of the entry only ends a pytest that hangs between its tests.
function(tutti_pytest name python)
  add_test(NAME ${name} COMMAND ${python} -B -m pytest -q ${ARGN})
  math(EXPR timeout "${TUTTI_TEST_SLOWDOWN} * 7200")
  set_tests_properties(${name} PROPERTIES TIMEOUT ${timeout} SKIP_RETURN_CODE 77 ENVIRONMENT TUTTI_BUILD=${PROJECT_BINARY_DIR})
endfunction()

# tutti_pytest_folder(folder) defines such an entry for each file of the folder, unless the whole file is marked as long.
function(tutti_pytest_folder folder)
  file(GLOB files CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} ${folder}/*_test.py)
  foreach(file IN LISTS files)
    file(READ ${file} text)
    if(NOT text MATCHES "\npytestmark = ([^\n]|\n )*mark\\.long")  # the list may continue on indented lines
      string(REPLACE "/" "." name ${file})
      string(REPLACE "_test.py" "" name ${name})
      tutti_pytest(${name} ${TUTTI_PYTHON} ${CMAKE_CURRENT_SOURCE_DIR}/${file})
    endif()
  endforeach()
endfunction()

# tutti_set_tests(property value names…) sets a property of those of these entries that this build has.
function(tutti_set_tests property value)
  foreach(name IN LISTS ARGN)
    if(TEST ${name})
      set_property(TEST ${name} PROPERTY ${property} ${value})
    endif()
  endforeach()
endfunction()
