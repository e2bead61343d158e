# Defines the shared library for other programs. It contains the layers of collectives, reducer and synchronizer, and
# exports only what public headers declare.
tutti_closure(tutti_library_layers synchronizer)
add_library(tutti SHARED ${PROJECT_SOURCE_DIR}/src/core/session/library.cpp)
add_library(tutti::tutti ALIAS tutti)
set_target_properties(tutti PROPERTIES VERSION ${PROJECT_VERSION} SOVERSION ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR}
                      VERIFY_INTERFACE_HEADER_SETS ${TUTTI_DEVELOPER})
target_compile_features(tutti PUBLIC cxx_std_20)
target_link_libraries(tutti PRIVATE tutti_warnings)
# The library contains all objects of the layers. It also links the layers, because of the libraries that they link.
# Some layers may be linked twice, since CMake orders them.
foreach(layer IN LISTS tutti_library_layers)
  target_sources(tutti PRIVATE $<TARGET_OBJECTS:tutti_${layer}>)
  target_link_libraries(tutti PRIVATE tutti_${layer})
endforeach()
target_sources(tutti PUBLIC FILE_SET HEADERS BASE_DIRS ${PROJECT_SOURCE_DIR}/include FILES
  ${PROJECT_SOURCE_DIR}/include/tutti/buffer.hpp ${PROJECT_SOURCE_DIR}/include/tutti/communicator.hpp ${PROJECT_SOURCE_DIR}/include/tutti/error.hpp ${PROJECT_SOURCE_DIR}/include/tutti/reducer.hpp
  ${PROJECT_SOURCE_DIR}/include/tutti/export.hpp ${PROJECT_SOURCE_DIR}/include/tutti/join.hpp ${PROJECT_SOURCE_DIR}/include/tutti/membership.hpp
  ${PROJECT_SOURCE_DIR}/include/tutti/messages.hpp ${PROJECT_SOURCE_DIR}/include/tutti/session.hpp ${PROJECT_SOURCE_DIR}/include/tutti/shards.hpp
  ${PROJECT_SOURCE_DIR}/include/tutti/synchronizer.hpp ${PROJECT_SOURCE_DIR}/include/tutti/tutti.hpp ${PROJECT_SOURCE_DIR}/include/tutti/types.hpp
  ${PROJECT_SOURCE_DIR}/include/tutti/version.hpp)
