tutti_test(test_reducer THREADS SLOW_CASES SOURCES buckets_test.cpp cost_test.cpp participation_test.cpp layout_test.cpp chunks_test.cpp levels_test.cpp
          reducer_test.cpp shards_test.cpp sparse_test.cpp states_test.cpp gradient_buffer_test.cpp validation_test.cpp saved_format_test.cpp
          LAYERS reducer LIBRARIES tutti_test_support LONG)
tutti_mpi_test_program(mpi_reducer SOURCES reducer_mpi_test.cpp LAYERS reducer session)
