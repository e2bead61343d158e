# The library for unchanged MPI programs, once for each MPI library. See README.md.
include(GNUInstallDirs)
foreach(flavour IN LISTS TUTTI_MPI_FLAVOURS)
  set(library tutti_preload_${flavour})
  add_library(${library} SHARED calls.cpp communicators.cpp process.cpp)
  add_library(tutti::preload_${flavour} ALIAS ${library})
  # Users name the file in LD_PRELOAD. Its interface is that of MPI, so it needs no version.
  set_target_properties(${library} PROPERTIES EXPORT_NAME preload_${flavour} INSTALL_RPATH $ORIGIN
                        LIBRARY_OUTPUT_DIRECTORY $<1:${PROJECT_BINARY_DIR}>)
  target_compile_definitions(${library} PRIVATE TUTTI_FLAVOUR="${flavour}" OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  target_link_libraries(${library} PRIVATE tutti tutti_base tutti_warnings ${TUTTI_MPI_TARGET_${flavour}} ${CMAKE_DL_LIBS})
  # Any other exported symbol would replace that of the program's libraries.
  target_link_options(${library} PRIVATE LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/preload.map)
  if(TUTTI_INSTALL)
    install(TARGETS ${library} EXPORT tuttiTargets)
  endif()
endforeach()
