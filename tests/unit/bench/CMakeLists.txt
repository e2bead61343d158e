tutti_test(test_bench SOURCES links_test.cpp measure_test.cpp pattern_test.cpp explain_test.cpp report_test.cpp statistics_test.cpp tune_test.cpp LAYERS bench LIBRARIES tutti_test_support)
