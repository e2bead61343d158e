# Builds the example as a part of tutti, or as a project of its own with an installed tutti:
#   cmake -S . -B build -DCMAKE_PREFIX_PATH=FOLDER_OF_TUTTI [-DLibtorch_ROOT=FOLDER_OF_LIBTORCH]
cmake_minimum_required(VERSION 4.4)
project(digits CXX)
if(PROJECT_IS_TOP_LEVEL)
  find_package(tutti REQUIRED)
  list(APPEND CMAKE_MODULE_PATH ${tutti_DIR})  # has FindLibtorch.cmake
endif()
find_package(Libtorch REQUIRED)
add_executable(digits digits.cpp)
target_link_libraries(digits PRIVATE tutti::tutti Libtorch::Libtorch)
