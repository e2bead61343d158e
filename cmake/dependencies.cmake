# Finds all libraries that tutti needs. Nothing is downloaded: scripts/setup installs what is missing.
find_package(Threads REQUIRED)

# tutti_require(found name apt dnf) notes a library as missing unless the variable `found` is true. The other arguments are
# its packages. All missing ones are reported together, with the command that installs them.
macro(tutti_require found name apt dnf)
  if(NOT ${found})
    list(APPEND tutti_missing "${name}")
    string(APPEND tutti_missing_apt " ${apt}")
    string(APPEND tutti_missing_dnf " ${dnf}")
  endif()
endmacro()

find_package(PkgConfig QUIET)
tutti_require(PKG_CONFIG_FOUND pkg-config pkg-config pkgconf)

# TUTTI_MPI_FLAVOURS lists the MPI libraries with which this build works. It is empty without MPI: then `tutti --ranks` and
# torchrun start the processes. TUTTI_MPI_FLAVOUR is the library whose mpirun starts the tests.
set(TUTTI_MPI_FLAVOURS "")
set(TUTTI_MPI_FLAVOUR "")
if(NOT TUTTI_MPI STREQUAL "OFF")
  if(PROJECT_IS_TOP_LEVEL)                  # FindMPI caches this choice, so it would also hold for a parent project
    set(MPI_CXX_SKIP_MPICXX TRUE)           # do not link the deprecated C++ bindings
  endif()
  set(MPI_DETERMINE_LIBRARY_VERSION TRUE)   # tests and scripts choose the flags of mpirun by the version
  find_package(MPI 3.0 QUIET COMPONENTS CXX)
  if(TUTTI_MPI STREQUAL "ON" AND NOT MPI_CXX_FOUND)
    message(FATAL_ERROR "TUTTI_MPI=ON, but there is no MPI library: install openmpi or mpich with its headers, or name its compiler "
                        "with -DMPI_CXX_COMPILER=/path/to/mpicxx")
  endif()
endif()
if(MPI_CXX_FOUND AND NOT TUTTI_MPI STREQUAL "OFF")  # a parent project may have found MPI for itself
  if(MPI_CXX_LIBRARY_VERSION_STRING MATCHES "Open MPI")
    set(TUTTI_MPI_FLAVOUR openmpi)
    pkg_check_modules(TUTTI_OTHER_MPI QUIET IMPORTED_TARGET mpich)
    set(other mpich)
  else()  # MPICH, or a library with the same interface, such as Intel MPI
    set(TUTTI_MPI_FLAVOUR mpich)
    pkg_check_modules(TUTTI_OTHER_MPI QUIET IMPORTED_TARGET ompi)
    set(other openmpi)
  endif()
  set(TUTTI_MPI_FLAVOURS ${TUTTI_MPI_FLAVOUR})
  set(TUTTI_MPI_TARGET_${TUTTI_MPI_FLAVOUR} MPI::MPI_CXX)
  if(TUTTI_OTHER_MPI_FOUND)
    list(APPEND TUTTI_MPI_FLAVOURS ${other})
    set(TUTTI_MPI_TARGET_${other} PkgConfig::TUTTI_OTHER_MPI)
  endif()
endif()
list(TRANSFORM TUTTI_MPI_FLAVOURS PREPEND tutti_mpi_ OUTPUT_VARIABLE TUTTI_MPI_MODULES)

find_package(fmt 9 QUIET)
tutti_require(fmt_FOUND "fmt 9 or later" libfmt-dev fmt-devel)
find_package(nlohmann_json 3.11 QUIET)
tutti_require(nlohmann_json_FOUND "nlohmann json 3.11 or later" nlohmann-json3-dev json-devel)
find_package(ZLIB QUIET)
tutti_require(ZLIB_FOUND zlib zlib1g-dev zlib-devel)
pkg_check_modules(hwy QUIET IMPORTED_TARGET libhwy>=1.0)
tutti_require(hwy_FOUND "Highway 1.0 or later" libhwy-dev highway-devel)
set(TUTTI_HAVE_OPENSSL 0)
if(TUTTI_OPENSSL)
  find_package(OpenSSL 3.0 QUIET COMPONENTS SSL)
  if(OpenSSL_FOUND)
    set(TUTTI_HAVE_OPENSSL 1)
  endif()
endif()
if(TUTTI_PARTS STREQUAL "all" OR TUTTI_DEVELOPER)  # the library's tests pass Eigen objects to collectives
  # No request suits both Eigen 3.4 and 5: each refuses the other's number, and 3.4 also refuses a range that includes 5.
  find_package(Eigen3 QUIET NO_MODULE)
  tutti_require(Eigen3_FOUND "Eigen 3.4 or later" libeigen3-dev eigen3-devel)
  if(Eigen3_FOUND AND Eigen3_VERSION VERSION_LESS 3.4)
    message(FATAL_ERROR "tutti needs Eigen 3.4 or later, but ${Eigen3_DIR} has ${Eigen3_VERSION}: name another with -DEigen3_DIR=FOLDER")
  endif()
endif()
if(TUTTI_PARTS STREQUAL "all")
  find_package(CLI11 2.1 QUIET)
  tutti_require(CLI11_FOUND "CLI11 2.1 or later" libcli11-dev cli11-devel)
  find_package(Iconv REQUIRED)
endif()
if(tutti_missing)
  list(JOIN tutti_missing ", " names)
  message(FATAL_ERROR "tutti needs these libraries, with their headers: ${names}. Install them, and try again:\n"
                      "  Debian, Ubuntu:  sudo apt-get install${tutti_missing_apt}\n"
                      "  Fedora:          sudo dnf install${tutti_missing_dnf}\n"
                      "If they are in a folder of your own, name it in the variable CMAKE_PREFIX_PATH.")
endif()
if(TUTTI_DEVELOPER)
  find_package(Catch2 3 QUIET)
  if(NOT Catch2_FOUND)
    find_package(Catch2 2 REQUIRED)
  endif()
endif()
