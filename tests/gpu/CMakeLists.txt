# These programs are needed by tests/gpu/run on a machine with a GPU. gpu_selftest compares SIMD loops and kernels with
# scalar loops, and gpu_kernels measures kernels.
# Both are also built with a simulated device, to test them and the script on machines without a GPU.
add_library(tutti_gpu_selftest STATIC device.cpp host.cpp models.cpp selftest.cpp)
set_target_properties(tutti_gpu_selftest PROPERTIES UNITY_BUILD OFF)  # the kernels are included in a namespace of each file
target_include_directories(tutti_gpu_selftest PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_link_libraries(tutti_gpu_selftest PUBLIC tutti_model_cuda PRIVATE tutti_warnings)
tutti_test(test_selftest SOURCES selftest_test.cpp LAYERS model_cuda LIBRARIES tutti_gpu_selftest tutti_fakes TIMEOUT 300)
tutti_long_tests(test_selftest)

add_library(tutti_gpu_selftest_main OBJECT selftest_main.cpp)  # tests/gpu/ptx links it too
target_link_libraries(tutti_gpu_selftest_main PUBLIC tutti_gpu_selftest PRIVATE tutti_warnings)
add_executable(gpu_selftest $<TARGET_OBJECTS:tutti_gpu_selftest_main>)
target_link_libraries(gpu_selftest PRIVATE tutti_gpu_selftest_main)
add_executable(gpu_selftest_with_fake_devices fakes/system.cpp)
target_link_libraries(gpu_selftest_with_fake_devices PRIVATE tutti_gpu_selftest_main tutti_fakes tutti_warnings)
add_executable(gpu_kernels kernels.cpp)
target_link_libraries(gpu_kernels PRIVATE tutti_model_cuda tutti_warnings)
add_executable(gpu_kernels_with_fake_devices kernels.cpp fakes/system.cpp)
target_link_libraries(gpu_kernels_with_fake_devices PRIVATE tutti_model_cuda tutti_fakes tutti_warnings)
add_library(tutti_gpu_collectives OBJECT collectives.cpp ${PROJECT_SOURCE_DIR}/tools/device.cpp)  # tests/gpu/ptx links it too
target_include_directories(tutti_gpu_collectives PRIVATE ${PROJECT_SOURCE_DIR}/tests)
target_compile_options(tutti_gpu_collectives PRIVATE ${TUTTI_TEST_OPTIONS})
target_link_libraries(tutti_gpu_collectives PUBLIC tutti_session tutti_reducer tutti_bench tutti_conformance PRIVATE tutti_warnings)
add_executable(gpu_collectives $<TARGET_OBJECTS:tutti_gpu_collectives>)
target_link_libraries(gpu_collectives PRIVATE tutti_gpu_collectives)
add_executable(gpu_collectives_with_fake_devices fakes/system.cpp)
target_link_libraries(gpu_collectives_with_fake_devices PRIVATE tutti_gpu_collectives tutti_fakes tutti_warnings)

function(tutti_selftest_test name program status)
  cmake_parse_arguments(arg "" "" "EXPECT;RUN" ${ARGN})
  add_test(NAME ${name} COMMAND ${PROJECT_SOURCE_DIR}/tests/support/expect.sh ${status} ${arg_EXPECT} -- $<TARGET_FILE:${program}> ${arg_RUN})
  math(EXPR timeout "${TUTTI_TEST_SLOWDOWN} * 90")
  set_tests_properties(${name} PROPERTIES TIMEOUT ${timeout} LABELS unit)
  add_dependencies(unit_tests ${program})
endfunction()
if(TUTTI_SIMD_ONLY)
  tutti_selftest_test(gpu_selftest.cpu gpu_selftest 1 RUN cpu 5000 EXPECT "1this build has only ${TUTTI_SIMD_ONLY} loops to compare")
else()
  tutti_selftest_test(gpu_selftest.cpu gpu_selftest zero RUN cpu 5000 EXPECT "1^[0-9]+ cases in .* s: all good$")
endif()
if(NOT TUTTI_HAVE_CUDA)  # with nvcc, tests/gpu/ptx runs the same cases
  tutti_selftest_test(gpu_selftest.cuda gpu_selftest_with_fake_devices zero RUN cuda 20000
                      EXPECT "1^fake device 0 against [A-Z0-9_]+ loops$" "1^  codec int8 +[0-9]+ cases  good$" "1^[0-9]+ cases in .* s: all good$")
endif()
tutti_selftest_test(gpu_selftest.usage gpu_selftest 1 RUN gpu EXPECT "1^usage: gpu_selftest ")

tutti_mpi_pytest(gpu_run run_test.py 300)
set_tests_properties(gpu_run PROPERTIES RUN_SERIAL TRUE)
tutti_long_tests(gpu_run)
add_test(NAME gpu_kills COMMAND ${TUTTI_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/kills.py $<TARGET_FILE:tutti_fake_program> 3 20 1200)
set_tests_properties(gpu_kills PROPERTIES TIMEOUT 600 LABELS long ENVIRONMENT TUTTI_TUNING_FILE=off)
