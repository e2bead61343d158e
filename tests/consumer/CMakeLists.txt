tutti_mpi_command(launch 2 60)
add_test(NAME consumer COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/run.sh ${PROJECT_BINARY_DIR} ${PROJECT_SOURCE_DIR} ${CMAKE_CURRENT_BINARY_DIR}/work ${launch})
set_tests_properties(consumer PROPERTIES TIMEOUT 240 LABELS consumer ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT}" RUN_SERIAL TRUE)

add_test(NAME public_headers COMMAND ${CMAKE_COMMAND} --build ${PROJECT_BINARY_DIR} --target all_verify_interface_header_sets)
set_tests_properties(public_headers PROPERTIES TIMEOUT 240 LABELS consumer RUN_SERIAL TRUE)

tutti_pytest(consumer.configure builds_test.py -k test_configure)
set_tests_properties(consumer.configure PROPERTIES TIMEOUT 240 LABELS consumer)
set_property(TEST consumer.configure APPEND PROPERTY ENVIRONMENT USUAL_BUILD=${PROJECT_BINARY_DIR})
foreach(case as_a_subfolder without_mpi_and_openssl with_eigen_5 with_cuda_12 with_the_default_architectures)
  tutti_pytest(consumer.${case} builds_test.py::test_build_${case})
  set_tests_properties(consumer.${case} PROPERTIES TIMEOUT 3600 LABELS "consumer;long" RUN_SERIAL TRUE SKIP_REGULAR_EXPRESSION "= 1 skipped"
                       ENVIRONMENT "${TUTTI_MPI_ENVIRONMENT};USUAL_BUILD=${PROJECT_BINARY_DIR}")
endforeach()

tutti_pytest(consumer.diagnostics diagnostics_test.py)
set_tests_properties(consumer.diagnostics PROPERTIES TIMEOUT 240 LABELS consumer
                     ENVIRONMENT "CXX=${CMAKE_CXX_COMPILER};EIGEN=$<TARGET_PROPERTY:Eigen3::Eigen,INTERFACE_INCLUDE_DIRECTORIES>")
