# These tests compile the source of the GPU kernels for the CPU, with the address and undefined-behaviour sanitizers.
# Contraction of products and sums is disabled, as in the code for GPUs.
tutti_test(test_simt SOURCES simt.cpp emulator_test.cpp block_topk_test.cpp blocks_test.cpp copies_test.cpp lowrank_test.cpp topk_test.cpp LAYERS codecs ONLY_LONG)
target_compile_options(test_simt PRIVATE -ffp-contract=off)
# The kernels of reductions have many instances, which would take minutes to compile with sanitizers.
tutti_test(test_simt_reduce NOT_QUICK SOURCES reduce_test.cpp ../../unit/core/simd/arrays.cpp ../../unit/core/simd/reference.cpp LAYERS codecs LIBRARIES tutti_fakes)
target_compile_options(test_simt_reduce PRIVATE -ffp-contract=off)

if(NOT TUTTI_SANITIZE)
  set_target_properties(test_simt PROPERTIES DISABLE_PRECOMPILE_HEADERS ON)  # the precompiled header has no sanitizers
  target_compile_options(test_simt PRIVATE ${TUTTI_SIMULATION_OPTIONS} -fsanitize=address,undefined -fno-sanitize-recover=all)
  set_target_properties(test_simt PROPERTIES LINK_OPTIONS -fsanitize=address,undefined)
  set_property(TEST test_simt APPEND PROPERTY ENVIRONMENT "ASAN_OPTIONS=detect_stack_use_after_return=0:allow_user_segv_handler=1:handle_segv=0")

  # The thread sanitizer finds data races. The emulator itself is not instrumented; it only reports its
  # switches and barriers.
  add_library(simt_for_races OBJECT simt.cpp)
  target_compile_definitions(simt_for_races PRIVATE TUTTI_SIMT_THREAD_SANITIZER)
  add_executable(simt_races races.cpp $<TARGET_OBJECTS:simt_for_races>)
  target_compile_options(simt_races PRIVATE -fsanitize=thread -g -O1)
  target_link_options(simt_races PRIVATE -fsanitize=thread)
  foreach(target simt_for_races simt_races)
    target_include_directories(${target} PRIVATE ${PROJECT_SOURCE_DIR}/tests)
    target_link_libraries(${target} PRIVATE tutti_codecs tutti_warnings)
  endforeach()
endif()
