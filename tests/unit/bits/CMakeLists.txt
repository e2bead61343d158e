tutti_test(bits_test PER_BUILD SOURCES codecs_test.cpp methods_test.cpp reductions_test.cpp training_test.cpp LAYERS train LIBRARIES tutti_test_support)
