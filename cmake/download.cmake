include(FetchContent)

# tutti_download(name VERSION … URL … SHA256 … TARGET … INCLUDE folder [SOURCES …]) replaces a library that is missing or too old,
# unless <name>_FOUND is true. It defines the target and the variables that the search would have defined. If the release cannot be
# had, it adds a line with the reason to tutti_download_failures.
#
# The library's own CMake files are not run, because they would add options, tests and installed files to the build of tutti and of
# a parent project. SOURCES are linked statically instead, and <name>_SOURCES has their paths.
function(tutti_download name)
  cmake_parse_arguments(arg "" "VERSION;URL;SHA256;TARGET;INCLUDE" "SOURCES" ${ARGN})
  if(${name}_FOUND OR NOT TUTTI_DOWNLOAD)
    return()
  elseif(TARGET ${arg_TARGET} AND NOT ${name}_VERSION)  # a parent project has its own copy
    set(${name}_FOUND TRUE PARENT_SCOPE)
    return()
  endif()
  string(TOUPPER FETCHCONTENT_SOURCE_DIR_${name} local_copy)
  set(archive ${FETCHCONTENT_BASE_DIR}/${name}-${arg_VERSION}.tar.gz)
  if(NOT ${local_copy} AND NOT EXISTS ${archive})
    tutti_download_archive(${arg_URL} ${arg_SHA256} ${archive} problem)
    if(problem)
      set(tutti_download_failures "${tutti_download_failures}  ${arg_URL} (${problem}): -D${local_copy}=FOLDER\n" PARENT_SCOPE)
      return()
    endif()
  endif()
  FetchContent_Declare(${name} URL ${archive} URL_HASH SHA256=${arg_SHA256} SOURCE_SUBDIR without-cmake)
  FetchContent_MakeAvailable(${name})
  FetchContent_GetProperties(${name} SOURCE_DIR folder)
  message(STATUS "tutti   uses ${name} ${arg_VERSION} in ${folder}")

  cmake_path(APPEND folder ${arg_INCLUDE} OUTPUT_VARIABLE headers)
  include_directories(BEFORE SYSTEM ${headers})  # the headers of an old version may be beside those of another library
  if(NOT TARGET ${arg_TARGET})
    add_library(${arg_TARGET} INTERFACE IMPORTED)
  endif()
  set_target_properties(${arg_TARGET} PROPERTIES INTERFACE_INCLUDE_DIRECTORIES ${headers})
  if(arg_SOURCES)
    list(TRANSFORM arg_SOURCES PREPEND ${folder}/)
    add_library(tutti_downloaded_${name} STATIC ${arg_SOURCES})
    set_target_properties(tutti_downloaded_${name} PROPERTIES UNITY_BUILD OFF)
    target_link_libraries(${arg_TARGET} INTERFACE tutti_downloaded_${name})
  endif()
  set(${name}_FOUND TRUE PARENT_SCOPE)
  set(${name}_VERSION ${arg_VERSION} PARENT_SCOPE)
  set(${name}_INCLUDE_DIRS ${headers} PARENT_SCOPE)
  set(${name}_SOURCES ${arg_SOURCES} PARENT_SCOPE)
endfunction()

# Sets the variable `out` to the reason if it fails. FetchContent would stop with pages of log instead, and compute nodes often have
# no internet.
function(tutti_download_archive url sha256 archive out)
  if(tutti_download_failures)  # behind a firewall, each attempt lasts until the timeout
    set(${out} "not tried" PARENT_SCOPE)
    return()
  endif()
  message(STATUS "tutti   downloads ${url}")
  file(DOWNLOAD ${url} ${archive}.part STATUS status TLS_VERIFY ON TIMEOUT 120)
  list(POP_FRONT status code problem)
  if(code EQUAL 0)
    file(SHA256 ${archive}.part found)
    if(found STREQUAL sha256)
      file(RENAME ${archive}.part ${archive})
      set(problem "")
    else()
      set(problem "its SHA-256 is ${found}, expected ${sha256}")
    endif()
  endif()
  file(REMOVE ${archive}.part)
  set(${out} "${problem}" PARENT_SCOPE)
endfunction()
