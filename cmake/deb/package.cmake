# Lets `cpack` make a Debian package from what cmake/install.cmake installs. See docs/install.md.
set(CPACK_GENERATOR DEB)
set(CPACK_PACKAGE_CONTACT "The tutti maintainers" CACHE STRING "Maintainer of the Debian package, as NAME <ADDRESS>")
set(CPACK_PACKAGE_DIRECTORY ${PROJECT_BINARY_DIR})
set(CPACK_PACKAGE_DESCRIPTION
"tutti averages gradients and parameters across processes, with reproducible
sums, gradient compression, and synchronization methods for slow networks.
It has C and C++ libraries, and a program for training and benchmarks.")
set(CPACK_STRIP_FILES ON)
set(CPACK_VERBATIM_VARIABLES ON)
set(CPACK_SOURCE_IGNORE_FILES "/\\.git/" "/build(-[^/]*)?/")

# A package that needs this machine's instruction set must not pass for a release.
set(CPACK_PACKAGE_VERSION ${PROJECT_VERSION})
if(TUTTI_SIMD STREQUAL "native")
  string(APPEND CPACK_PACKAGE_VERSION "~native")
endif()

set(CPACK_DEBIAN_FILE_NAME DEB-DEFAULT)
set(CPACK_DEBIAN_PACKAGE_SECTION science)
set(CPACK_DEBIAN_PACKAGE_SHLIBDEPS ON)  # derives Depends from the binaries
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")  # dpkg knows only the symbols of the distribution's own GCC
  string(REGEX MATCH "^[0-9]+" gcc_release ${CMAKE_CXX_COMPILER_VERSION})
  set(CPACK_DEBIAN_PACKAGE_DEPENDS "libstdc++6 (>= ${gcc_release})")
endif()
set(CPACK_DEBIAN_PACKAGE_RECOMMENDS "python3, python3-matplotlib")  # for `tutti report`
if(TUTTI_MPI_FLAVOURS)
  list(JOIN TUTTI_MPI_FLAVOURS " | " launchers)
  string(REPLACE openmpi openmpi-bin launchers "${launchers}")
  string(APPEND CPACK_DEBIAN_PACKAGE_RECOMMENDS ", ${launchers}, procps")  # for run-mpi
endif()
set(CPACK_DEBIAN_PACKAGE_SUGGESTS "bash-completion, cmake, g++, pkg-config")

# Lets other packages derive their dependency on this one. CPack's generator for this file warns about the MPI modules.
file(GENERATE OUTPUT ${PROJECT_BINARY_DIR}/shlibs CONTENT
"libtutti $<TARGET_PROPERTY:tutti,SOVERSION> tutti (= ${CPACK_PACKAGE_VERSION})
libtutti_c $<TARGET_PROPERTY:tutti_c,SOVERSION> tutti (>= ${CPACK_PACKAGE_VERSION})
")
set(CPACK_DEBIAN_PACKAGE_CONTROL_EXTRA ${CMAKE_CURRENT_LIST_DIR}/prerm ${PROJECT_BINARY_DIR}/shlibs)
set(CPACK_DEBIAN_PACKAGE_CONTROL_STRICT_PERMISSION ON)
set(CPACK_PRE_BUILD_SCRIPTS ${CMAKE_CURRENT_LIST_DIR}/policy.cmake)
include(CPack)
