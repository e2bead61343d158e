# This library contains ranks that are threads, and the loopback and faulty transports.
add_library(tutti_test_support STATIC faulty.cpp local.cpp loopback.cpp)
target_include_directories(tutti_test_support PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_link_libraries(tutti_test_support PUBLIC tutti_collectives tutti_bootstrap)

# This one adds simulated links. It needs virtual time, and so the main function of the tests.
add_library(tutti_simulation STATIC simulation.cpp)
target_link_libraries(tutti_simulation PUBLIC tutti_test_support tutti_catch_main)

foreach(library tutti_test_support tutti_simulation)
  target_compile_options(${library} PRIVATE ${TUTTI_SIMULATION_OPTIONS})
  target_link_libraries(${library} PRIVATE tutti_warnings)
  tutti_precompiled(${library})
endforeach()

tutti_test(test_support SOURCES difference_test.cpp virtual_time_test.cpp LAYERS transport)
tutti_test_program(failing_cases SOURCES failing_cases.cpp)
