# This library contains in-process ranks in real and in virtual time, and the loopback and faulty transports.
add_library(tutti_test_support STATIC faulty.cpp local.cpp loopback.cpp simulation.cpp)
target_include_directories(tutti_test_support PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_compile_options(tutti_test_support PRIVATE ${TUTTI_SIMULATION_OPTIONS})
target_link_libraries(tutti_test_support PUBLIC tutti_collectives tutti_bootstrap PRIVATE tutti_warnings)
tutti_precompiled(tutti_test_support)

tutti_test_program(failing_cases SOURCES failing_cases.cpp)
