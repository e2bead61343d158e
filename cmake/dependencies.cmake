# Finds all libraries that tutti needs. Debian, conda-forge and Spack must have each of them.
include(${CMAKE_CURRENT_LIST_DIR}/download.cmake)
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
  elseif(NOT MPI_CXX_FOUND AND NOT SKBUILD)  # the package for PyTorch needs no MPI
    message(WARNING "There is no MPI library, so this build cannot run under mpirun. Install Open MPI or MPICH with its headers, "
                    "or pass -DTUTTI_MPI=OFF to build without MPI on purpose.")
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
tutti_download(fmt VERSION 12.2.0 TARGET fmt::fmt INCLUDE include SOURCES src/format.cc
               URL https://github.com/fmtlib/fmt/archive/12.2.0.tar.gz
               SHA256 8b852bb5aa6e7d8564f9e81394055395dd1d1936d38dfd3a17792a02bebd7af0)
tutti_require(fmt_FOUND "fmt 9 or later" libfmt-dev fmt-devel)
find_package(nlohmann_json 3.11 QUIET)
tutti_download(nlohmann_json VERSION 3.12.0 TARGET nlohmann_json::nlohmann_json INCLUDE include
               URL https://github.com/nlohmann/json/archive/v3.12.0.tar.gz
               SHA256 4b92eb0c06d10683f7447ce9406cb97cd4b453be18d7279320f7b2f025c10187)
tutti_require(nlohmann_json_FOUND "nlohmann json 3.11 or later" nlohmann-json3-dev json-devel)
# xxHash is compiled from its header, so programs need no further library when they run.
function(tutti_refuse_old_xxhash is_valid folder)
  file(STRINGS ${folder}/xxhash.h old REGEX "define XXH_VERSION_MINOR +[5-7]$")
  if(old)
    set(${is_valid} FALSE PARENT_SCOPE)
  endif()
endfunction()
find_path(TUTTI_XXHASH_INCLUDE_DIR xxhash.h VALIDATOR tutti_refuse_old_xxhash)
mark_as_advanced(TUTTI_XXHASH_INCLUDE_DIR)
if(TUTTI_XXHASH_INCLUDE_DIR)
  set(xxhash_FOUND TRUE)
  add_library(tutti::xxhash INTERFACE IMPORTED)
  target_include_directories(tutti::xxhash INTERFACE ${TUTTI_XXHASH_INCLUDE_DIR})
endif()
tutti_download(xxhash VERSION 0.8.3 TARGET tutti::xxhash INCLUDE .
               URL https://github.com/Cyan4973/xxHash/archive/refs/tags/v0.8.3.tar.gz
               SHA256 aae608dfe8213dfd05d909a57718ef82f30722c392344583d3f39050c7f29a80)
tutti_require(xxhash_FOUND "xxHash 0.8 or later" libxxhash-dev xxhash-devel)
pkg_check_modules(hwy QUIET IMPORTED_TARGET libhwy>=1.0)
tutti_download(hwy VERSION 1.4.0 TARGET PkgConfig::hwy INCLUDE . SOURCES hwy/abort.cc hwy/per_target.cc hwy/targets.cc
               URL https://github.com/google/highway/archive/refs/tags/1.4.0.tar.gz
               SHA256 e72241ac9524bb653ae52ced768b508045d4438726a303f10181a38f764a453c)
tutti_require(hwy_FOUND "Highway 1.0 or later" libhwy-dev highway-devel)
set(TUTTI_HAVE_OPENSSL 0)
if(TUTTI_OPENSSL)
  find_package(OpenSSL 3.0 QUIET COMPONENTS SSL)
  if(OpenSSL_FOUND)
    set(TUTTI_HAVE_OPENSSL 1)
  endif()
endif()
# Only its headers are needed here. libcurl brings thirty libraries with it, so it is loaded when a run uses etcd.
find_package(CURL 7.58 QUIET)
# The library uses Eigen's thread pool, and the trainer its matrices.
# No request suits both Eigen 3.4 and 5: each refuses the other's number, and 3.4 also refuses a range that includes 5.
find_package(Eigen3 QUIET NO_MODULE)
if(Eigen3_FOUND AND Eigen3_VERSION VERSION_LESS 3.4)
  set(Eigen3_FOUND FALSE)
endif()
# The download is the release that Debian has, because recurrent models would get other bits with Eigen 5.
tutti_download(Eigen3 VERSION 3.4.0 TARGET Eigen3::Eigen INCLUDE .
               URL https://gitlab.com/libeigen/eigen/-/archive/3.4.0/eigen-3.4.0.tar.gz
               SHA256 8586084f71f9bde545ee7fa6d00288b264a2b7ac3607b974e54d13e7162c1c72)
tutti_require(Eigen3_FOUND "Eigen 3.4 or later" libeigen3-dev eigen3-devel)
if(TUTTI_PARTS STREQUAL "all")
  find_package(CLI11 2.1 QUIET)
  tutti_download(CLI11 VERSION 2.7.2 TARGET CLI11::CLI11 INCLUDE include
                 URL https://github.com/CLIUtils/CLI11/archive/v2.7.2.tar.gz
                 SHA256 46eef3101da70852ec7af026e09d485ccee81813331c8c6052d39344443b83da)
  tutti_require(CLI11_FOUND "CLI11 2.1 or later" libcli11-dev cli11-devel)
  find_package(ZLIB QUIET)
  tutti_require(ZLIB_FOUND zlib zlib1g-dev zlib-devel)
  find_package(Iconv REQUIRED)
  pkg_check_modules(utf8proc QUIET IMPORTED_TARGET libutf8proc)
  tutti_download(utf8proc VERSION 2.11.3 TARGET PkgConfig::utf8proc INCLUDE . SOURCES utf8proc.c
                 URL https://github.com/JuliaStrings/utf8proc/archive/v2.11.3.tar.gz
                 SHA256 abfed50b6d4da51345713661370290f4f4747263ee73dc90356299dfc7990c78)
  tutti_require(utf8proc_FOUND utf8proc libutf8proc-dev utf8proc-devel)
endif()
if(TUTTI_DEVELOPER)
  find_package(Catch2 3 QUIET)
  if(NOT Catch2_FOUND)
    find_package(Catch2 2.13 QUIET)
  endif()
  tutti_download(Catch2 VERSION 2.13.9 TARGET Catch2::Catch2 INCLUDE single_include
                 URL https://github.com/catchorg/Catch2/archive/v2.13.9.tar.gz
                 SHA256 06dbc7620e3b96c2b69d57bf337028bf245a211b3cddb843835bfe258f427a52)
  tutti_require(Catch2_FOUND "Catch2 2.13 or later" catch2 catch-devel)
endif()
if(tutti_missing)
  list(JOIN tutti_missing ", " names)
  if(tutti_download_failures)
    string(PREPEND tutti_download_failures "\nThese releases could not be downloaded. You can unpack a copy of each, and name its folder:\n")
  endif()
  message(FATAL_ERROR "tutti needs these libraries, with their headers: ${names}. Install them, and try again:\n"
                      "  Debian, Ubuntu:  sudo apt-get install${tutti_missing_apt}\n"
                      "  Fedora:          sudo dnf install${tutti_missing_dnf}\n"
                      "  without root:    conda env create -f environment.yml && conda activate tutti\n"
                      "If they are in a folder of your own, name it in the variable CMAKE_PREFIX_PATH.${tutti_download_failures}")
endif()
