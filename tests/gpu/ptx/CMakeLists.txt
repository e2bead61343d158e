# The interpreter and the stand-in for the CUDA runtime. As objects they precede the real runtime, a static library, on the
# linker's command line, so nothing is taken from that.
list(GET TUTTI_PTX_TARGETS 0 oldest)
add_library(tutti_ptx OBJECT arithmetic.cpp cuda_runtime.cpp execution.cpp mnemonic.cpp parser.cpp program.cpp)
target_compile_definitions(tutti_ptx PRIVATE TUTTI_DEFAULT_PTX="ptx/${oldest}")
target_include_directories(tutti_ptx SYSTEM PRIVATE ${CUDAToolkit_INCLUDE_DIRS})
target_link_libraries(tutti_ptx PUBLIC tutti_fakes tutti_test_paths PRIVATE tutti_warnings)
tutti_precompiled(tutti_ptx)

# tutti_stand_in(name version) builds NAME.cpp as libNAME.so.VERSION, which tutti loads at run time.
function(tutti_stand_in name version)
  set(target tutti_stand_in_${name})
  add_library(${target} MODULE ${name}.cpp)
  set_target_properties(${target} PROPERTIES OUTPUT_NAME ${name} SUFFIX .so.${version} UNITY_BUILD OFF)
  target_compile_options(${target} PRIVATE ${TUTTI_SIMULATION_OPTIONS})
  target_include_directories(${target} PRIVATE ${PROJECT_SOURCE_DIR}/tests $<TARGET_PROPERTY:tutti_cuda,INTERFACE_INCLUDE_DIRECTORIES>)
  target_include_directories(${target} SYSTEM PRIVATE ${CUDAToolkit_INCLUDE_DIRS})
  target_link_libraries(${target} PRIVATE tutti_warnings)
  set(stand_ins ${stand_ins} ${target} PARENT_SCOPE)
endfunction()
tutti_stand_in(cuda 1)
target_link_options(tutti_stand_in_cuda PRIVATE LINKER:-soname,libcuda.so.1)  # dlopen() then finds it if it was preloaded
tutti_stand_in(cublas 13)
target_link_libraries(tutti_stand_in_cublas PRIVATE Eigen3::Eigen)
if(TUTTI_HAVE_NCCL)
  tutti_stand_in(nccl 2)
  target_link_libraries(tutti_stand_in_nccl PRIVATE NCCL::headers)
endif()

# tutti_program_with_ptx(name objects) links the object library of a program with the stand-ins. They are found through its
# DT_RPATH, which is searched before LD_LIBRARY_PATH and the folders of the system.
function(tutti_program_with_ptx name objects)
  add_executable(${name} $<TARGET_OBJECTS:${objects}>)
  target_link_libraries(${name} PRIVATE ${objects} tutti_ptx)
  set_target_properties(${name} PROPERTIES ENABLE_EXPORTS ON)
  set_property(TARGET ${name} APPEND PROPERTY BUILD_RPATH ${CMAKE_CURRENT_BINARY_DIR})
  add_dependencies(${name} ${stand_ins})
endfunction()
tutti_program_with_ptx(tutti_with_ptx tutti_tools)
tutti_program_with_ptx(gpu_selftest_with_ptx tutti_gpu_selftest_main)
tutti_program_with_ptx(gpu_collectives_with_ptx tutti_gpu_collectives)
tutti_for_long_tests(gpu_collectives_with_ptx)

# libtutti with the stand-ins, which tests/torch/cuda_test.py preloads under PyTorch. It has the name of the real one, and so replaces it.
if(TARGET tutti_torch AND TUTTI_HAVE_NCCL AND CUDAToolkit_VERSION_MAJOR EQUAL 13)
  get_target_property(objects tutti SOURCES)
  get_target_property(layers tutti LINK_LIBRARIES)
  add_library(tutti_under_pytorch MODULE pytorch.cpp nccl.cpp ${objects})
  set_target_properties(tutti_under_pytorch PROPERTIES UNITY_BUILD OFF)
  target_include_directories(tutti_under_pytorch SYSTEM PRIVATE ${CUDAToolkit_INCLUDE_DIRS})
  target_link_libraries(tutti_under_pytorch PRIVATE tutti_ptx ${layers} NCCL::headers)
  target_link_options(tutti_under_pytorch PRIVATE LINKER:-soname,$<TARGET_SONAME_FILE_NAME:tutti>)
  add_dependencies(tutti_under_pytorch tutti_stand_in_cuda)
endif()
