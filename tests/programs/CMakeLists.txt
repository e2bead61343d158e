# Helpers of the Python tests in this folder.
add_library(inject_fault MODULE inject_fault.cpp)
target_link_libraries(inject_fault PRIVATE tutti_warnings ${CMAKE_DL_LIBS})

if(TUTTI_MPI_FLAVOUR)
  tutti_mpi_test_program(mpi_selftest SOURCES mpi_selftest.cpp LAYERS session)
  foreach(program mpi_faults mpi_unwind)
    add_executable(${program} ${program}.cpp)
    target_link_libraries(${program} PRIVATE tutti_session tutti_warnings fmt::fmt)
    target_compile_options(${program} PRIVATE ${TUTTI_TEST_OPTIONS})
    target_link_options(${program} PRIVATE ${TUTTI_TEST_LINKER})
  endforeach()
  target_link_libraries(mpi_faults PRIVATE MPI::MPI_CXX tutti_reducer)
endif()
