tutti_layer(net SOURCES addresses.cpp handshake.cpp ports.cpp socket.cpp stream.cpp tls.cpp)
# OpenSSL is optional. Without it, jobs cannot use a secret, and a registry accepts clients of the same machine only.
if(TUTTI_HAVE_OPENSSL)
  target_link_libraries(tutti_net PRIVATE OpenSSL::SSL)
endif()
set_source_files_properties(tls.cpp PROPERTIES COMPILE_DEFINITIONS TUTTI_HAVE_OPENSSL=${TUTTI_HAVE_OPENSSL} SKIP_UNITY_BUILD_INCLUSION ON)
