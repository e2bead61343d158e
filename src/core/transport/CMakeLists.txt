tutti_layer(transport SOURCES connector.cpp descriptor.cpp emulated_link.cpp job.cpp rendezvous.cpp mixed_transport.cpp
                              mpi_module.cpp network.cpp pipe.cpp process_watch.cpp setup_collectives.cpp shared_memory.cpp store.cpp
                              tcp_connections.cpp tcp_job.cpp tcp_transport.cpp traced_transport.cpp
            LIBRARIES ${CMAKE_DL_LIBS})

# Everything that includes mpi.h is compiled once for each MPI library, as a module that start_mpi() loads.
foreach(flavour IN LISTS TUTTI_MPI_FLAVOURS)
  set(module tutti_mpi_${flavour})
  add_library(${module} MODULE control_channel.cpp message_channel.cpp mpi.cpp mpi_collectives.cpp mpi_transport.cpp)
  # The module is loaded by its name, so it gets neither a parent project's postfix nor, thanks to the generator expression,
  # a folder for each configuration.
  set_target_properties(${module} PROPERTIES OUTPUT_NAME tutti-mpi-${flavour} DEBUG_POSTFIX "" RELEASE_POSTFIX "" RELWITHDEBINFO_POSTFIX ""
                        MINSIZEREL_POSTFIX "" LIBRARY_OUTPUT_DIRECTORY $<1:${PROJECT_BINARY_DIR}> DEFINE_SYMBOL "")
  target_link_libraries(${module} PRIVATE tutti_transport tutti_warnings ${TUTTI_MPI_TARGET_${flavour}})
  target_link_options(${module} PRIVATE -Wl,--exclude-libs,ALL)  # export only tutti_start_mpi()
  tutti_precompiled(${module})
endforeach()
