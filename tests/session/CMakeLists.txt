tutti_test(test_session SOURCES join_test.cpp messages_test.cpp trace_test.cpp LAYERS session LIBRARIES tutti_test_support)

if(TARGET tutti_program)
  set(environment TUTTI_BUILD=${PROJECT_BINARY_DIR} TUTTI_TEST_TLS=${TUTTI_HAVE_OPENSSL})
  tutti_pytest(trace trace_test.py -q)
  tutti_pytest(trace.long trace_test.py -q)
  set_tests_properties(trace PROPERTIES TIMEOUT 300 ENVIRONMENT "${environment}")
  set_tests_properties(trace.long PROPERTIES TIMEOUT 900 LABELS long ENVIRONMENT "${environment};TUTTI_TEST_LONG=1")
endif()
