tutti_layer(net SOURCES addresses.cpp handshake.cpp ports.cpp secret.cpp socket.cpp stream.cpp tls.cpp)
# OpenSSL is optional. Without it, jobs that need a secret run only with TUTTI_SECRET_FILE=off.
if(TUTTI_HAVE_OPENSSL)
  target_link_libraries(tutti_net PRIVATE OpenSSL::SSL)
endif()
set_source_files_properties(tls.cpp PROPERTIES COMPILE_DEFINITIONS TUTTI_HAVE_OPENSSL=${TUTTI_HAVE_OPENSSL} SKIP_UNITY_BUILD_INCLUSION ON)
