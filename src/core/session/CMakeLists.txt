tutti_layer(session SOURCES mpi_progress.cpp session.cpp warnings.cpp world.cpp)
if(TUTTI_MPI_MODULES)
  add_dependencies(tutti_session ${TUTTI_MPI_MODULES})
endif()
