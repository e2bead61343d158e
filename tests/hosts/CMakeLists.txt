if(NOT TUTTI_MPI_FLAVOUR STREQUAL "openmpi")
  return()
endif()
add_test(NAME hosts COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/hosts_test.sh $<TARGET_FILE:tutti_program> $<TARGET_FILE:mpi_faults>)
set_tests_properties(hosts PROPERTIES TIMEOUT 240 LABELS mpi RUN_SERIAL TRUE SKIP_RETURN_CODE 77 ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT}")

tutti_pytest(networks networks_test.py -k "not test_long")
tutti_pytest(networks.long networks_test.py -k test_long -s)
set_tests_properties(networks networks.long PROPERTIES ENVIRONMENT TESTED_PROGRAM=$<TARGET_FILE:tutti_program>)
set_tests_properties(networks PROPERTIES TIMEOUT 600 LABELS mpi)
set_tests_properties(networks.long PROPERTIES TIMEOUT 3600 LABELS "mpi;long" RUN_SERIAL TRUE)

# These tests kill ranks of training runs: one that is alone on its host, or enough for all methods and places.
function(tutti_kills_test name count seed)
  add_test(NAME ${name} COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/kills.sh $<TARGET_FILE:tutti_program> ${count} ${seed})
  set_tests_properties(${name} PROPERTIES TIMEOUT 7200 LABELS mpi RUN_SERIAL TRUE
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};MPIRUN=${MPIEXEC_EXECUTABLE}")
endfunction()
tutti_kills_test(kills 1 107)
tutti_kills_test(kills.long 200 1)
tutti_long_tests(kills kills.long)
