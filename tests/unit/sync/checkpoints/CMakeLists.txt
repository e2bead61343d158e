tutti_test(test_checkpoints SOURCES newest_test.cpp store_test.cpp LAYERS checkpoints LIBRARIES tutti_test_support)
