tutti_layer(session SOURCES session.cpp warnings.cpp world.cpp)
if(TUTTI_MPI_MODULES)
  add_dependencies(tutti_session ${TUTTI_MPI_MODULES})
endif()
