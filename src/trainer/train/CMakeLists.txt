tutti_layer(train SOURCES
  agreement.cpp checkpoint.cpp checkpoint_store.cpp checkpoint_timer.cpp compressed_sum.cpp compute_lock.cpp device_executor.cpp host_executor.cpp layout_selector.cpp memory_check.cpp options.cpp partition.cpp placement.cpp replay.cpp replica.cpp reporter.cpp
  resume.cpp run_output.cpp run_state.cpp straggler_model.cpp survivors.cpp trained_model.cpp trainer.cpp
  steppers/background.cpp steppers/distillation.cpp steppers/lockstep.cpp steppers/placed.cpp steppers/quorum.cpp steppers/registry.cpp steppers/subnetwork.cpp
  LIBRARIES ZLIB::ZLIB)
tutti_compile_quickly(tutti_train)
