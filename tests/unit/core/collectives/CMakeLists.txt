tutti_test(test_collectives THREADS SLOW_CASES SOURCES communicator_test.cpp geometry_test.cpp failure_test.cpp progress_engine_test.cpp signature_test.cpp hierarchy_test.cpp hierarchy_blocks_test.cpp failure_detector_test.cpp shm_test.cpp task_operation_test.cpp tuning_profile_test.cpp bits_test.cpp
                   call_test.cpp choice_test.cpp communicator_blocks_test.cpp communicator_layout_test.cpp messages_test.cpp p2p_backend_test.cpp plan_test.cpp schedule_task_test.cpp short_call_test.cpp view_test.cpp direct_reduction_test.cpp
                   block_stream_test.cpp call_tree_test.cpp inbox_test.cpp mailbox_test.cpp many_ranks_test.cpp matcher_test.cpp
           LAYERS collectives LIBRARIES tutti_test_support Eigen3::Eigen)
