# The examples that are built along with tutti. README.md points to the commands for the others.
add_executable(tutti_narx cpp/narx.cpp)
set_target_properties(tutti_narx PROPERTIES OUTPUT_NAME narx RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
target_link_libraries(tutti_narx PRIVATE tutti Eigen3::Eigen CLI11::CLI11 tutti_warnings)

if(TUTTI_HAVE_CUDA)
  add_executable(tutti_gpu_example cpp/gpu.cpp)
  set_target_properties(tutti_gpu_example PROPERTIES OUTPUT_NAME gpu_example RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
  target_link_libraries(tutti_gpu_example PRIVATE tutti CUDA::cudart_static tutti_warnings)
endif()

if(PROJECT_IS_TOP_LEVEL AND NOT SKBUILD AND NOT TUTTI_TORCH STREQUAL "OFF")
  find_package(Libtorch QUIET)
  if(Libtorch_FOUND)
    add_subdirectory(libtorch)
    target_compile_options(digits PRIVATE -O0)  # libtorch does the computing
  endif()
endif()
