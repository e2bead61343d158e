tutti_layer(base SOURCES error.cpp file.cpp finite.cpp fork.cpp host.cpp json.cpp log.cpp named_options.cpp options.cpp random.cpp socket.cpp spelling.cpp tls.cpp trace.cpp types.cpp wait.cpp
  LIBRARIES nlohmann_json::nlohmann_json)
# OpenSSL is optional. Without it, jobs cannot use a secret, and a registry accepts clients of the same machine only.
if(TUTTI_HAVE_OPENSSL)
  target_link_libraries(tutti_base PRIVATE OpenSSL::SSL)
endif()
set_source_files_properties(tls.cpp PROPERTIES COMPILE_DEFINITIONS TUTTI_HAVE_OPENSSL=${TUTTI_HAVE_OPENSSL} SKIP_UNITY_BUILD_INCLUSION ON)
