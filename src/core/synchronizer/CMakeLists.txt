tutti_layer(synchronizer SOURCES background.cpp change_exchange.cpp checks.cpp driver.cpp elastic.cpp gpu_staging.cpp lockstep.cpp quorum.cpp registry.cpp replay.cpp stepper.cpp
                                 state_transfer.cpp synchronizer.cpp tensors.cpp)
