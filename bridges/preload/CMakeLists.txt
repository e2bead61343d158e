# The library for unchanged MPI programs, and its module for each MPI library. See README.md.
if(NOT TUTTI_MPI_FLAVOURS)
  return()
endif()
# Any other exported symbol would replace that of the program's libraries.
add_link_options(LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/preload.map)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY $<1:${PROJECT_BINARY_DIR}>)

# Users name the file in LD_PRELOAD. Its interface is that of MPI, so it needs no version.
add_library(tutti_preload SHARED front.cpp)
add_library(tutti::preload ALIAS tutti_preload)
set_target_properties(tutti_preload PROPERTIES EXPORT_NAME preload INSTALL_RPATH $ORIGIN/tutti)
target_link_libraries(tutti_preload PRIVATE $<COMPILE_ONLY:tutti_base> tutti_warnings ${CMAKE_DL_LIBS})
if(TUTTI_INSTALL)
  include(GNUInstallDirs)
  install(TARGETS tutti_preload EXPORT tuttiTargets)
endif()

foreach(flavour IN LISTS TUTTI_MPI_FLAVOURS)
  set(module tutti_preload_${flavour})
  add_library(${module} MODULE calls.cpp communicators.cpp process.cpp)
  set_target_properties(${module} PROPERTIES OUTPUT_NAME tutti-preload-${flavour} DEBUG_POSTFIX "" RELEASE_POSTFIX "" RELWITHDEBINFO_POSTFIX ""
                        MINSIZEREL_POSTFIX "" INSTALL_RPATH $ORIGIN/..)
  target_compile_definitions(${module} PRIVATE OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  # The functions of MPI come from the program's library.
  target_link_libraries(${module} PRIVATE tutti tutti_base tutti_warnings $<COMPILE_ONLY:${TUTTI_MPI_TARGET_${flavour}}> ${CMAKE_DL_LIBS})
  add_dependencies(tutti_preload ${module})
  if(TUTTI_INSTALL)
    install(TARGETS ${module} LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR}/tutti)
  endif()
endforeach()
