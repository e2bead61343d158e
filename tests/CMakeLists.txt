set(parts support layers lint base simd schedule transport collectives codecs compressed_allreduce reducer conformance session membership
          methods registry synchronizer c_api)
if(TUTTI_PARTS STREQUAL "all")
  list(APPEND parts bench prediction model parallel data feed bits fakes simt)
endif()
# These parts also start programs with mpirun.
if(TUTTI_MPI_FLAVOUR)
  list(APPEND parts mpi mpich)
  if(TUTTI_PARTS STREQUAL "all")
    list(APPEND parts train cuda gpu tools hosts report scaling slurm approval docs consumer package)
    if(TUTTI_HAVE_CUDA)
      list(APPEND parts ptx)
    endif()
  endif()
endif()
if(TUTTI_PARTS STREQUAL "all")
  list(APPEND parts guarantees)  # after mpich, whose launcher it uses
endif()
foreach(part IN LISTS parts)
  add_subdirectory(${part})
endforeach()
if(TUTTI_PARTS STREQUAL "all" AND TUTTI_SANITIZE MATCHES fuzzer)  # the preset fuzz
  add_subdirectory(fuzz)
endif()

# Each of these builds a preset beside the sources, in build-PRESET, and runs its tests.
if(NOT TUTTI_SANITIZE)
  foreach(preset asan ubsan tsan)
    add_test(NAME sanitizer.${preset} COMMAND ${PROJECT_SOURCE_DIR}/scripts/test ${preset})
    set_tests_properties(sanitizer.${preset} PROPERTIES TIMEOUT 14400 LABELS "sanitizer;long" RUN_SERIAL TRUE)
  endforeach()
  add_test(NAME fuzz COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/fuzz/run.sh 20)
  set_tests_properties(fuzz PROPERTIES TIMEOUT 5400 LABELS long RUN_SERIAL TRUE SKIP_RETURN_CODE 77)
endif()
