tutti_test(test_transport THREADS SLOW_CASES SOURCES loopback_test.cpp shared_memory_test.cpp faulty_test.cpp emulated_link_test.cpp mixed_transport_test.cpp
                                  pipe_test.cpp rendezvous_test.cpp secret_test.cpp process_watch_test.cpp tcp_connections_test.cpp LAYERS transport
           LIBRARIES tutti_test_support)
