tutti_layer(registry SOURCES client.cpp connection.cpp merge.cpp registry.cpp server.cpp state.cpp
                 tls_connection.cpp
            LIBRARIES ZLIB::ZLIB)
