tutti_test(test_membership THREADS SLOW_CASES SOURCES download_test.cpp join_attempt_test.cpp membership_test.cpp roll_call_test.cpp status_test.cpp store_test.cpp LAYERS membership reducer LONG)
