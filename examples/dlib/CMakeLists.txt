# A C++14 project that uses an installed tutti; docs/reference/c-api.md has the commands.
cmake_minimum_required(VERSION 4.4)
project(fashion C CXX)
set(CMAKE_CXX_STANDARD 14)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(dlib REQUIRED)
add_library(model STATIC model.cpp)
target_link_libraries(model PUBLIC dlib::dlib)

find_package(tutti REQUIRED)
add_executable(with_tutti with_tutti.cpp)
target_link_libraries(with_tutti PRIVATE model tutti::c)

find_package(MPI COMPONENTS CXX)
if(MPI_FOUND)
  add_executable(with_mpi with_mpi.cpp)
  target_link_libraries(with_mpi PRIVATE model MPI::MPI_CXX)
endif()
