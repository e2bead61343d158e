tutti_mpi_test_program(mpi_conformance SOURCES conformance_test.cpp messages_test.cpp mpi_transport_test.cpp session_test.cpp LAYERS session
                       LIBRARIES tutti_conformance)
tutti_mpi_test_program(mpi_control_channel SOURCES control_channel_test.cpp $<TARGET_OBJECTS:tutti_mpi_${TUTTI_MPI_FLAVOUR}> LAYERS session
                       LIBRARIES MPI::MPI_CXX)
tutti_mpi_test_program(mpi_large SOURCES large_test.cpp LAYERS session)

# If MPICH is installed beside Open MPI, two programs are linked again, with a main function that uses MPICH.
find_program(TUTTI_MPICH_MPIEXEC mpiexec.mpich)
mark_as_advanced(TUTTI_MPICH_MPIEXEC)
if(TUTTI_MPI_FLAVOUR STREQUAL "openmpi" AND TARGET tutti_mpi_mpich AND TUTTI_MPICH_MPIEXEC)
  add_library(tutti_mpich_main OBJECT ${PROJECT_SOURCE_DIR}/tests/support/mpi_main.cpp)
  target_link_libraries(tutti_mpich_main PRIVATE tutti_catch tutti_base ${TUTTI_MPI_TARGET_mpich} tutti_warnings)
  target_compile_options(tutti_mpich_main PRIVATE ${TUTTI_TEST_OPTIONS})
  foreach(suite conformance reducer)
    add_executable(mpich_${suite} $<TARGET_OBJECTS:mpi_${suite}> $<TARGET_OBJECTS:tutti_mpich_main>)
    target_link_libraries(mpich_${suite} PRIVATE ${TUTTI_MPI_TARGET_mpich} tutti_catch tutti_${suite} tutti_session)
    target_link_options(mpich_${suite} PRIVATE ${TUTTI_TEST_LINKER})
  endforeach()
endif()
