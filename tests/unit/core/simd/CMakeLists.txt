tutti_test(test_simd PER_BUILD
  SOURCES arrays.cpp reference.cpp instruction_sets_test.cpp reduce_test.cpp many_test.cpp long_average_test.cpp stream_test.cpp convert_test.cpp
          finite_test.cpp
  LAYERS simd)

# The program and the library need the instruction set of another kind of processor. The library must end the program before
# any other code runs.
add_library(needs_other_processor SHARED ${PROJECT_SOURCE_DIR}/src/core/simd/processor.cpp)
target_compile_definitions(needs_other_processor PRIVATE TUTTI_SIMD_ONLY=$<IF:$<STREQUAL:${CMAKE_SYSTEM_PROCESSOR},riscv64>,NEON,RVV>)
target_include_directories(needs_other_processor PRIVATE ${PROJECT_SOURCE_DIR}/src/core)
target_link_libraries(needs_other_processor PRIVATE PkgConfig::hwy tutti_warnings)
add_executable(processor_test processor_test.cpp)
target_link_libraries(processor_test PRIVATE -Wl,--no-as-needed needs_other_processor tutti_warnings)
add_dependencies(unit_tests processor_test)
