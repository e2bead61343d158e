add_executable(guarantees c_calls.cpp calls.cpp main.cpp messages.cpp paths.cpp promises.cpp random_calls.cpp)
target_link_libraries(guarantees PRIVATE tutti_c_api tutti_fakes tutti_warnings)
target_compile_options(guarantees PRIVATE ${TUTTI_TEST_OPTIONS})
add_dependencies(unit_tests guarantees)

set(environment ${TUTTI_MPI_ENVIRONMENT} GUARANTEES=$<TARGET_FILE:guarantees> GUARANTEES_TLS=${TUTTI_HAVE_OPENSSL}
                GUARANTEES_SLOWDOWN=${TUTTI_TEST_SLOWDOWN} PYTHONPATH=${PROJECT_SOURCE_DIR}/tests/support)
# MPI libraries leak and race by themselves, so sanitizers see only the other paths.
if(TUTTI_MPI_FLAVOUR AND NOT TUTTI_SANITIZE)
  string(TOUPPER ${TUTTI_MPI_FLAVOUR} flavour)
  list(JOIN TUTTI_MPI_FLAGS " " flags)
  list(APPEND environment "GUARANTEES_${flavour}=${MPIEXEC_EXECUTABLE} ${flags}")
endif()
if(TUTTI_MPI_FLAVOUR STREQUAL "openmpi" AND TARGET tutti_mpi_mpich AND TUTTI_MPICH_MPIEXEC AND NOT TUTTI_SANITIZE)
  list(APPEND environment GUARANTEES_MPICH=${TUTTI_MPICH_MPIEXEC})
endif()

# The cells of these variants of other paths run in the long test, and under the sanitizers. Their random calls always run.
set(variants "test_cell and (emulated-link or tcp-tls-lanes or shm-symmetric-pair or hierarchical-long or gpu-messages)")
if(TUTTI_SANITIZE)
  tutti_pytest(guarantees guarantees_test.py -q)
else()
  tutti_pytest(guarantees guarantees_test.py -q -k "not (${variants})")
endif()
math(EXPR limit "${TUTTI_TEST_SLOWDOWN} * 900")
set_tests_properties(guarantees PROPERTIES TIMEOUT ${limit} LABELS "unit;guarantees" RUN_SERIAL TRUE ENVIRONMENT "${environment}")
tutti_pytest(guarantees.long guarantees_test.py -q -k "test_random_calls or (${variants})")
set_tests_properties(guarantees.long PROPERTIES TIMEOUT 3600 LABELS "guarantees;long" ENVIRONMENT "${environment};TUTTI_TEST_LONG=1")
