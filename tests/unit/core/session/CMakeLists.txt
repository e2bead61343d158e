tutti_test(test_session THREADS SOURCES join_test.cpp messages_test.cpp network_test.cpp trace_test.cpp LAYERS session LIBRARIES tutti_test_support)
