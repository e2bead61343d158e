tutti_layer(session SOURCES join.cpp session.cpp trace_file.cpp trace_writer.cpp tracing.cpp world.cpp)
if(TUTTI_MPI_MODULES)
  add_dependencies(tutti_session ${TUTTI_MPI_MODULES})
endif()
