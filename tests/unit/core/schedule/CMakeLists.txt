tutti_test(test_schedule SOURCES check_test.cpp explain_test.cpp mutation_test.cpp simulator_test.cpp verify_test.cpp executor.cpp LAYERS schedule LONG)
