tutti_layer(bootstrap SOURCES book_relay.cpp job.cpp mpi_module.cpp network.cpp rendezvous.cpp store.cpp tcp_job.cpp LIBRARIES ${CMAKE_DL_LIBS})

# Everything that includes mpi.h is compiled once for each MPI library, as a module that start_mpi() loads.
set(mpi_transport channel_closing.cpp control_channel.cpp message_channel.cpp mpi_call.cpp mpi_collectives.cpp mpi_transport.cpp)
list(TRANSFORM mpi_transport PREPEND ${PROJECT_SOURCE_DIR}/src/core/transport/mpi/)
# They do without the precompiled header, which does not fit if an MPI library adds options such as -pthread.
foreach(flavour IN LISTS TUTTI_MPI_FLAVOURS)
  set(module tutti_mpi_${flavour})
  add_library(${module} MODULE mpi_job.cpp ${mpi_transport})
  # The module is loaded by its name, so it gets neither a parent project's postfix nor, thanks to the generator expression,
  # a folder for each configuration.
  set_target_properties(${module} PROPERTIES OUTPUT_NAME tutti-mpi-${flavour} DEBUG_POSTFIX "" RELEASE_POSTFIX "" RELWITHDEBINFO_POSTFIX ""
                        MINSIZEREL_POSTFIX "" LIBRARY_OUTPUT_DIRECTORY $<1:${PROJECT_BINARY_DIR}> DEFINE_SYMBOL "")
  target_link_libraries(${module} PRIVATE tutti_bootstrap tutti_warnings ${TUTTI_MPI_TARGET_${flavour}})
  target_link_options(${module} PRIVATE -Wl,--exclude-libs,ALL)  # export only tutti_start_mpi()
  target_link_options(${module} PRIVATE -Wl,--as-needed)  # Open MPI 5 lacks the C++ bindings that version 4 would add
endforeach()
