tutti_test(test_registry SOURCES client_test.cpp encryption_test.cpp merge_test.cpp registry_test.cpp server_test.cpp LAYERS registry)
if(TUTTI_HAVE_OPENSSL)
  target_link_libraries(test_registry PRIVATE OpenSSL::SSL)
endif()
target_compile_definitions(test_registry PRIVATE TUTTI_HAVE_OPENSSL=${TUTTI_HAVE_OPENSSL})
set_target_properties(test_registry PROPERTIES UNITY_BUILD OFF)  # its files define helper functions with the same names
