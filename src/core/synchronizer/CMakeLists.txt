tutti_layer(synchronizer SOURCES background.cpp change_exchange.cpp checks.cpp driver.cpp gpu_staging.cpp lockstep.cpp quorum.cpp registry.cpp replay.cpp stepper.cpp
                                 synchronizer.cpp tensors.cpp)
