tutti_layer(registry SOURCES client.cpp connection.cpp merge.cpp registry.cpp server.cpp state.cpp
                 tls_connection.cpp
            LIBRARIES ZLIB::ZLIB)
# OpenSSL is optional. Without it, a registry accepts clients of the same machine only.
if(TUTTI_HAVE_OPENSSL)
  target_link_libraries(tutti_registry PRIVATE OpenSSL::SSL)
endif()
target_compile_definitions(tutti_registry PRIVATE TUTTI_HAVE_OPENSSL=${TUTTI_HAVE_OPENSSL})
