# The sources in mpi/ include mpi.h. They belong to the modules that bootstrap/ builds, one for each MPI library.
tutti_layer(transport SOURCES descriptor.cpp emulated_link.cpp mixed_transport.cpp setup_collectives.cpp shared_memory.cpp traced_transport.cpp
                              tcp/connector.cpp tcp/pipe.cpp tcp/process_watch.cpp tcp/tcp_connections.cpp tcp/tcp_messages.cpp tcp/tcp_pipes.cpp
                              tcp/tcp_transport.cpp)
